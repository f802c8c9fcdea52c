"""The endpoint for the chain, group or chord of a Celery task."""

from __future__ import annotations

from typing import Final, Literal

from ninja import Router
from pydantic import Field

from brokers.features.celery_tasks.live_reader import open_reader
from brokers.features.celery_tasks.messages import Place
from brokers.features.celery_tasks.workflow_search import find_workflow
from brokers.features.celery_tasks.workflows import Branches, Group, Link, Step, StepState, Workflow
from brokers.framework.message_audit import record_message_access
from brokers.framework.permissions.authorization import Access, Resource
from mqconsole.api.base import ApiRequest, ResponseSchema
from mqconsole.api.views import READ_QUEUES

router: Final = Router(tags=["Clusters"])


class WorkflowNode(ResponseSchema):
    """A task, a group, or the header of a chord. The node after a chord is its body."""

    kind: Literal["task", "group", "chord"]
    after: int | None = Field(
        description="The index of the preceding node. Null for a root or a member's start."
    )
    group: int | None = Field(description="The index of the innermost group or chord that contains the node.")
    link: Link = Field(
        description="How the node follows its predecessor. `call`: application code has sent it."
    )
    name: str | None = None
    state: StepState | None = Field(
        default=None,
        description="A task without a message is `not_sent`, `pending`, or `not_found` if it may have run.",
    )
    task_id: str | None = None
    queue: str | None = None
    position: int | None = None
    attempt_count: int = 0
    is_current: bool = Field(default=False, description="True for the requested task.")


class TaskWorkflow(ResponseSchema):
    nodes: list[WorkflowNode] = Field(description="Empty if the task belongs to no workflow.")
    is_truncated: bool = Field(description="A limit was reached, so steps are missing.")
    has_unread_bodies: bool = Field(description="Steps that were never sent may be missing.")
    has_searched_groups: bool = Field(description="Members that a client has sent slowly may be missing.")
    has_hidden_queues: bool = Field(description="Tasks in queues that you may not read are left out.")


@router.get(
    "/clusters/{slug:cluster}/tasks/{name:vhost}/{name:name}/{int:position}/workflow",
    auth=READ_QUEUES,
    response=TaskWorkflow,
)
def get_task_workflow(
    request: ApiRequest, cluster: str, vhost: str, name: str, position: int
) -> TaskWorkflow:
    """Return the workflow of the Celery task with a message at a position. Requires the permission to read it."""
    row = request.auth.cluster
    row.authorize(Access(reads=(Resource((vhost, name)),)))
    record_message_access(row, "viewed", (vhost, name), position=position)
    reader = open_reader(row, vhost)
    place = Place(name, position)
    reader.get(place)  # Raises NotFound for any other message.
    workflow = find_workflow(reader, place) or Workflow(Branches())
    nodes: list[WorkflowNode] = []
    _add_branches(nodes, workflow.roots, None, None)
    return TaskWorkflow(
        nodes=nodes,
        is_truncated=workflow.is_truncated,
        has_unread_bodies=workflow.has_unread_bodies,
        has_searched_groups=workflow.has_searched_groups,
        has_hidden_queues=workflow.has_hidden_queues,
    )


def _add_branches(
    nodes: list[WorkflowNode], branches: Branches, after: int | None, group: int | None
) -> None:
    for branch in branches.all:
        previous = after
        for node in branch.nodes:
            index = len(nodes)
            nodes.append(_describe(node, previous, group))
            if isinstance(node, Group):
                _add_branches(nodes, node.members, None, index)
                if node.poller is not None:
                    nodes.append(_describe(node.poller, None, index))
            _add_branches(nodes, node.branches, index, group)
            previous = index


def _describe(node: Step | Group, after: int | None, group: int | None) -> WorkflowNode:
    if isinstance(node, Group):
        return WorkflowNode(
            kind="chord" if node.is_chord else "group", after=after, group=group, link=node.link
        )
    return WorkflowNode(
        kind="task",
        after=after,
        group=group,
        link=node.link,
        name=node.name or None,
        state=node.state,
        task_id=node.task_id or None,
        queue=node.place.queue if node.place else None,
        position=node.place.position if node.place else None,
        attempt_count=len(node.attempts),
        is_current=node.is_current,
    )

"""URLs for charts, time series data and events, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.framework.ui.base import view_for_page
from monitoring.timeseries.views.data import SeriesCsvView, SeriesView, SubjectsView
from monitoring.timeseries.views.events import OperationsPage, TimelinePage
from monitoring.timeseries.views.explore import ExploreView
from monitoring.timeseries.views.subject_charts import NodeChartsView, QueueChartsView
from monitoring.timeseries.views.task_names import TaskNamesPage, TaskRunsView

urlpatterns = [
    path("events/", view_for_page(TimelinePage), name="events"),
    path("operations/", view_for_page(OperationsPage), name="operations"),
    path("explore/", ExploreView.as_view(), name="explore"),
    path("series.json", SeriesView.as_view(), name="series"),
    path("series.csv", SeriesCsvView.as_view(), name="series-csv"),
    path("series/subjects.json", SubjectsView.as_view(), name="subjects"),
    path("task-names/", view_for_page(TaskNamesPage), name="task-names"),
    path("task-names/runs.json", TaskRunsView.as_view(), name="task-runs"),
    path("queues/<name:vhost>/<name:name>/charts/", QueueChartsView.as_view(), name="queue-charts"),
    path("nodes/<name:node>/charts/", NodeChartsView.as_view(), name="node-charts"),
]

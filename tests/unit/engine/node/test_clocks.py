"""Clock skew between nodes, and the steady clock that is unaffected by wall clock jumps."""

from __future__ import annotations

from pathlib import Path

import pytest

from brokers.embedded.engine.control.clock_skew import SKEW_SAMPLES, PeerClocks
from brokers.embedded.engine.node.clocks import MAX_TICK_GAP_S, RunningTime, SteadyClock
from brokers.embedded.engine.storage.sync_marker import SyncMarker

HOUR_S = 3600.0
START_TIME = 1_800_000_000.0


def test_delayed_report_is_not_mistaken_for_clock_skew() -> None:
    clocks = PeerClocks()
    assert clocks.skew(2, 1000.0, 1000.01) == 0.0
    assert clocks.skew(2, 1001.0, 1009.0) == 0.0


def test_skew_is_positive_when_ahead_and_negative_when_behind() -> None:
    clocks = PeerClocks()
    assert clocks.skew(2, 1030.0, 1000.0) == 30.0
    assert clocks.skew(3, 970.0, 1000.0) == -30.0


def test_clock_jump_is_detected_after_enough_reports() -> None:
    clocks = PeerClocks()
    clocks.skew(2, 1000.0, 1000.0)
    for second in range(SKEW_SAMPLES):
        skew = clocks.skew(2, 1000.0 + second, 1060.0 + second)
    assert skew == -60.0


def test_median_ignores_one_wrong_clock() -> None:
    clocks = PeerClocks()
    clocks.skew(2, 1000.0, 1000.0)
    clocks.skew(3, 1000.0 + HOUR_S, 1000.0)
    assert clocks.median_skew([2, 3]) == 0.0
    assert clocks.median_skew([3]) == 0.0, "with two clocks, the earlier one must win"


class Machine:
    """A machine whose wall clock can be set and whose node can be restarted."""

    def __init__(self, folder: Path, name: str) -> None:
        self.sync_marker = SyncMarker(folder / name)
        self.uptime_ns = 0
        self.wall = START_TIME
        self.boot = 1
        self.clock = self.start()

    def start(self) -> SteadyClock:
        """Start the node's process and return its new clock."""
        self.clock = SteadyClock(self.sync_marker, lambda: self.uptime_ns, lambda: self.wall, self.boot)
        return self.clock

    def advance(self, seconds: float) -> None:
        self.wall += seconds
        self.uptime_ns += int(seconds * 1e9)


class Machines:
    """Three machines whose nodes exchange clock reports."""

    def __init__(self, folder: Path) -> None:
        self.by_id = {number: Machine(folder, f"{number}") for number in (1, 2, 3)}
        for machine in self.by_id.values():
            machine.clock.in_use = True

    def run(self, seconds: float, *, ageless: bool = False, step: float = 0.5) -> None:
        """Advance time on all machines, exchanging reports after every step."""
        for _ in range(round(seconds / step)):
            for machine in self.by_id.values():
                machine.advance(step)
            for machine in self.by_id.values():
                for number, other in self.by_id.items():
                    if other is not machine:
                        machine.clock.peer_clocks.skew(number, other.wall, machine.wall)
                machine.clock.check([1, 2, 3], ageless)

    @property
    def times(self) -> list[float]:
        """Each node's steady time in seconds."""
        return [machine.clock.now() / 1000 for machine in self.by_id.values()]


@pytest.mark.parametrize("jump", [HOUR_S, -HOUR_S, 365 * 24 * HOUR_S])
def test_wall_clock_jump_does_not_move_the_steady_clock(tmp_path: Path, jump: float) -> None:
    machines = Machines(tmp_path)
    machines.run(60)
    machines.by_id[2].wall += jump
    machines.run(600)
    assert machines.times == pytest.approx([START_TIME + 660] * 3, abs=0.01), (
        "the other two clocks must outvote the wrong one"
    )
    for machine in machines.by_id.values():
        machine.wall += jump
    machines.run(600)
    assert max(machines.times) - min(machines.times) < 0.01
    assert machines.times[0] == pytest.approx(START_TIME + 1260, abs=6.1), (
        "the correction must not exceed 1% of the elapsed time"
    )


def test_steady_clock_converges_to_the_wall_clock(tmp_path: Path) -> None:
    machines = Machines(tmp_path)
    for machine in machines.by_id.values():
        machine.wall += 60
    machines.run(3 * HOUR_S, step=5)
    assert machines.times == pytest.approx([START_TIME + 60 + 3 * HOUR_S] * 3, abs=0.01)


def test_steady_clock_never_goes_backward(tmp_path: Path) -> None:
    machine = Machine(tmp_path, "1")
    machine.wall -= HOUR_S
    before = machine.clock.now()
    for step in range(10_000):
        machine.advance(0.0007)
        if not step % 100:
            machine.clock.check([], is_cluster_empty=False)
        assert before <= (before := machine.clock.now())


def test_steady_clock_continues_across_a_process_restart(tmp_path: Path) -> None:
    machine = Machine(tmp_path, "1")
    machine.clock.check([], is_cluster_empty=False)
    machine.advance(100)
    machine.wall += HOUR_S
    assert machine.start().now() / 1000 == pytest.approx(START_TIME + 100, abs=0.01)


def test_downtime_after_a_reboot_is_taken_from_the_wall_clock(tmp_path: Path) -> None:
    machine = Machine(tmp_path, "1")
    machine.clock.check([], is_cluster_empty=False)
    machine.boot = 2
    machine.uptime_ns = 0
    machine.wall = START_TIME + 500
    assert machine.start().now() / 1000 == pytest.approx(START_TIME + 500, abs=0.01)
    machine.wall = START_TIME - 20 * 365 * 24 * HOUR_S
    assert machine.start().now() / 1000 == pytest.approx(START_TIME, abs=0.01), (
        "the clock must not go back before the last saved time"
    )


def test_starting_node_adopts_the_time_of_a_running_node(tmp_path: Path) -> None:
    serving = Machine(tmp_path, "1")
    new = Machine(tmp_path, "2")
    serving.clock.in_use = True
    new.wall += HOUR_S
    clock = new.start()
    clock.on_peer_time(serving.clock.now(), serving.clock.in_use)
    assert clock.now() == serving.clock.now()
    serving.clock.on_peer_time(clock.now() + 1000, True)
    assert clock.now() == serving.clock.now(), "a clock that is in use must not be set"


@pytest.mark.parametrize(("ahead_ms", "is_set_back"), [(4000, False), (7000, True)])
def test_a_pause_can_explain_an_earlier_peer_time(tmp_path: Path, ahead_ms: int, is_set_back: bool) -> None:
    clock = Machine(tmp_path, "1").clock
    peer_time = clock.now() - ahead_ms
    clock.on_peer_time(peer_time, True, paused_s=6)
    assert (clock.now() == peer_time) == is_set_back


def test_two_starting_nodes_agree_on_the_earlier_time(tmp_path: Path) -> None:
    first = Machine(tmp_path, "1")
    second = Machine(tmp_path, "2")
    second.wall += HOUR_S
    early = first.clock
    late = second.start()
    reported = early.now(), late.now()
    early.on_peer_time(reported[1], False)
    late.on_peer_time(reported[0], False)
    assert early.now() == late.now() == reported[0]


def test_clock_is_stepped_immediately_when_nothing_can_expire(tmp_path: Path) -> None:
    machine = Machine(tmp_path, "1")
    machine.wall += HOUR_S
    machine.clock.check([], is_cluster_empty=True)
    assert machine.clock.now() / 1000 == pytest.approx(START_TIME, abs=0.01), (
        "the clock must not be stepped before it is in use"
    )
    machine.clock.in_use = True
    machine.clock.check([], is_cluster_empty=True)
    assert machine.clock.now() / 1000 == pytest.approx(START_TIME + HOUR_S, abs=0.01)


def test_starting_node_prefers_a_serving_node_over_another_starting_node(tmp_path: Path) -> None:
    """The other starting node is an hour behind and must be ignored."""
    serving, starting, behind = (Machine(tmp_path, name) for name in "123")
    serving.clock.in_use = True
    behind.wall -= HOUR_S
    behind_time = behind.start().now()
    starting.clock.on_peer_time(serving.clock.now(), True)
    starting.clock.on_peer_time(behind_time, False)
    assert starting.clock.now() == serving.clock.now()


def test_awake_time_excludes_process_pauses() -> None:
    awake = RunningTime(START_TIME)
    awake.tick(START_TIME + 0.25)
    assert awake() == 0.25
    awake.tick(START_TIME + HOUR_S)
    assert awake() == 0.25 + MAX_TICK_GAP_S

"""A simulated run: inject faults, heal, let every operation end, and check that the replicas are equal."""

import gc
import itertools
import logging
import math
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any

from corgi.base.limits import PROMISE_CHUNK_BYTES, RESTART_WORK_MAX
from corgi.client.admin.unknown_groups import group_warnings_to
from corgi.lab.history.model import History, Violation
from corgi.lab.history.tally import Tally
from corgi.lab.history.verdicts import check_and_count
from corgi.lab.sim import limits
from corgi.lab.sim.checks.findings import NOWHERE, Focus
from corgi.lab.sim.checks.liveness import Liveness
from corgi.lab.sim.checks.true_time import HOLD_S
from corgi.lab.sim.checks.waits import WAIT_S, OpenWaits
from corgi.lab.sim.clients.available_topic import AvailableTopic
from corgi.lab.sim.clients.available_topic import wanted as available_wanted
from corgi.lab.sim.clients.backups import BackupClient
from corgi.lab.sim.clients.backups import wanted as backups_wanted
from corgi.lab.sim.clients.client import Client
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.memory_topic import MemoryTopicReader, MemoryTopicWriter
from corgi.lab.sim.clients.operator import Operator
from corgi.lab.sim.clients.queue_topic import wanted as queues_wanted
from corgi.lab.sim.clients.readers import Drainer
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.clients.workload import Workload
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.faults import CLOCK_KINDS, KINDS, Faults
from corgi.lab.sim.focus import ALL, FOCUSES, Scenario
from corgi.lab.sim.network import NetworkOptions
from corgi.lab.sim.replica_sets import SetChanges
from corgi.lab.sim.replica_sets import wanted as sets_wanted
from corgi.lab.sim.step_limit import EndlessStep, limiting_steps
from corgi.lab.sim.world import Note, World, line
from corgi.lab.sim.years import Years

REST_S = 2.0  # for log starts to stop moving
SETTLE_S = 15.0  # by then every operation must have ended and all replicas must be equal
QUEUES_SETTLE_S = 40.0  # extra time for queues: messages are handled in order, and some kill several workers
PROGRESS_S = 10.0  # the time is extended by this much while the backlog of consumers and replicas shrinks
MOVES_SETTLE_S = 30.0  # extra time for Paxos groups to move, one after the other
DRAIN_S = 10.0
OPERATIONS_PER_S = 20
CHUNKS_SHARE = 0.75
SPREAD_SHARE = 0.6  # of the runs with replica set changes host each Paxos group on only some nodes
EVENTS_MAX = 5_000_000  # in a run; fifty times the need of a busy one
RUNAWAY = "runaway"
WORKLOADS = ("groups", "transactions", "years", "classic", "queues", "sets", "available", "backups")
FOCUS_LENGTHS_S = (0.1, 0.4)  # the mean duration of faults in a focused run
FOCUS_OTHERS_SHARE = 0.4  # of the focused runs add a fault of any kind, and as many a clock fault


@dataclass(frozen=True, slots=True)
class Phases:
    """When the faults heal, when producers stop, the minimum length of a run, and the minimum pause before its end."""

    heal_at_s: float
    stop_at_s: float
    seconds_min: float
    rest_s: float = REST_S


LONG = Phases(24.0, 28.0, 30.0)
SHORT = Phases(8.0, 10.0, 12.0)


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a run. For each field that is None, the seed decides.

    ``rough`` selects lossy datagram links and a busy workload.
    """

    faults: tuple[str, ...] | None = None
    nodes: int | None = None
    rough: bool | None = None
    groups: bool | None = None  # consumer groups
    transactions: bool | None = None
    years: bool | None = None  # clocks that are wrong by a year, and retention by age
    classic: bool | None = None  # a consumer group of Kafka's classic protocol
    queues: bool | None = None  # a queue topic
    sets: bool | None = None  # replica set changes
    operator: bool = True  # allow an operator to cause them; otherwise they are frequent and random, as mutants need
    available: bool | None = None  # a topic that accepts messages without a majority
    queue_features: tuple[str, ...] | None = None  # the features that the queue topic is combined with
    shrink: bool | None = None  # shrunken capacity limits
    backups: bool | None = None  # cuts for backups
    chunks: bool | None = None  # tiny chunks
    background: bool = True  # producers and readers of plain topics
    short: bool = False  # a third of the time under faults
    minimum: bool = True  # fail a run that has too few operations to prove anything
    focus: str = ""  # a short run of only this workload; see ``sim.focus``

    @property
    def phases(self) -> Phases:
        if self.focus:
            scenario = FOCUSES[self.focus]
            return Phases(scenario.faults_s, scenario.faults_s + scenario.calm_s, 0.0, 0.0)
        return SHORT if self.short else LONG

    def flags(self) -> str:
        """Return the ``corgi sim`` flags for these options."""
        flags = [f"--faults {','.join(self.faults)}"] if self.faults is not None else []
        if self.focus:
            flags.append(f"--focus {self.focus}")
        if self.nodes is not None:
            flags.append(f"--nodes {self.nodes}")
        if self.rough is not None:
            flags.append("--rough" if self.rough else "--smooth")
        switches = ("groups", "transactions", "years", "classic", "queues", "sets", "available", "shrink", "backups")
        for name in (*switches, "chunks"):
            wanted = getattr(self, name)
            if wanted is not None:
                flags.append(f"--{name}" if wanted else f"--no-{name}")
        if self.queue_features is not None:
            flags.append(f"--queue-features {','.join(self.queue_features) or 'none'}")
        if not self.background:
            flags.append("--no-background")
        if self.short:
            flags.append("--short")
        return " ".join(["", *flags])


@dataclass(slots=True)
class Result:
    """The result of a run."""

    seed: int
    violations: list[Violation]
    trace_hash: str
    seconds: float
    events: int
    operations: int
    faults: int
    coverage: Counter[str]
    options: Options
    focus: Focus = NOWHERE  # the location of the first violation
    replicas: list[str] = field(default_factory=list)  # the state of each replica after a failure
    notes: Sequence[Note] = ()  # the raw transcript; complete if the run was traced
    traced: bool = False
    tally: Tally = field(default_factory=Tally)

    @property
    def ok(self) -> bool:
        return not self.violations

    @property
    def transcript(self) -> list[str]:
        """The notes as readable lines."""
        return [line(note) for note in self.notes]


def run_seed(seed: int, options: Options | None = None, *, trace: bool = False) -> Result:
    """Run one seed. ``trace`` keeps the whole transcript, and does not change the run."""
    collecting = gc.isenabled()
    logger = logging.getLogger("corgi.client")
    quiet = logger.disabled
    gc.disable()  # a run's objects live until it ends
    logger.disabled = True  # the transcript already has the clients' events
    options = options or Options()
    if options.focus == ALL:
        options = replace(options, focus=list(FOCUSES)[seed % len(FOCUSES)])
    chosen = limits.choose(World(seed).stream("limits"), _focused(seed, options).shrink)
    try:
        with limits.shrunk({**limits.ALWAYS, **chosen}), group_warnings_to(None):
            run = _Run(seed, options, trace)
            if chosen:
                run.cluster.count("runs_with_shrunk_limits")
                run.world.note("faults", f"limits: {', '.join(f'{m}.{n}={v}' for (m, n), v in chosen.items())}")
            with limiting_steps(run.world, partial(run.context.violate, RUNAWAY)):
                return run.run()
    finally:
        logger.disabled = quiet
        if collecting:
            gc.enable()


def _focused(seed: int, options: Options) -> Options:
    """Fill in the options that a focus determines."""
    if not options.focus:
        return options
    scenario, chance = FOCUSES[options.focus], World(seed).stream("focus")
    kinds = chance.sample(scenario.fault_kinds, min(len(scenario.fault_kinds), chance.randint(1, 3)))
    others = World(seed).stream("focus other faults")
    if scenario.mixes_faults:
        kinds += [others.choice(pool) for pool in (KINDS, CLOCK_KINDS) if others.random() < FOCUS_OTHERS_SHARE]
    preset: dict[str, Any] = {**dict.fromkeys(WORKLOADS, False), "faults": tuple(kinds), "rough": False}
    preset |= {"background": False, **scenario.workloads}
    default = Options()
    return replace(options, **{k: v for k, v in preset.items() if getattr(options, k) == getattr(default, k)})


class _Run:
    """The phases of one run."""

    def __init__(self, seed: int, options: Options, trace: bool) -> None:
        self.seed = seed
        self.asked = options
        self.options = options = _focused(seed, options)
        scenario = FOCUSES.get(options.focus, Scenario)
        self.phases = options.phases
        self.trace = trace
        self._waited_s = 0.0  # for the nodes to confirm a step of most clocks
        self.world = World(seed, keep_transcript=trace)
        queues = queues_wanted(self.world, options.queues)
        shape = self._shape()
        sets = sets_wanted(self.world, options.sets) and shape.nodes != 1
        available = available_wanted(self.world, options.available)
        self.backups = backups_wanted(self.world, options.backups)
        if queues or sets or available or self.backups:  # they use the newest rules
            shape = replace(shape, rise_after_s=0.0)
        spread = sets and options.operator and self.world.stream("spread").random() < SPREAD_SHARE
        if spread:
            chance = self.world.stream("spread shape")
            shape = replace(
                shape,
                nodes=options.nodes or chance.choice((3, 3, 4, 5)),
                replace_after_s=chance.choice((1.5, 1.5, 600.0)),
                move_bytes_per_s=chance.choice((5_000_000, 32_000_000)),
            )
        elif sets:
            chance = self.world.stream("sets shape")
            nodes = options.nodes or chance.choice((4, 5, 5))
            shape = replace(shape, nodes=nodes, founders=chance.choice((0, 3)))
        if options.focus:
            small = replace(
                shape, nodes=options.nodes or 3, groups=2, memory_groups=0, rise_after_s=0.0, scrub_bytes_s=0
            )
            shape = scenario.shape(small, self.world.stream("focus shape"))
        self.cluster = Cluster(self.world, self._with_chunks(shape))
        self.cluster.sets_change = sets
        self.connections = Connections(self.cluster)
        self.history = History(tally=self.cluster.findings.tally)
        self.context = RunContext(
            self.world, self.connections, self.cluster.members, self.history, self.cluster.findings.violate
        )
        self.workload = Workload(
            self.context,
            busy=options.rough,
            groups=options.groups,
            transactions=options.transactions,
            classic=options.classic,
            queues=queues,
            queue_features=options.queue_features,
            background=options.background,
            available=AvailableTopic(self.context, self.phases.heal_at_s) if available else None,
        )
        ledger = self.cluster.ledger
        self.memory_topic = MemoryTopicWriter(self.context, lambda group: group in ledger.restarted)
        self.faults = Faults(self.cluster, self.connections, only=options.faults, until=self.phases.heal_at_s)
        self.years = Years(self.cluster, self.context, self.faults.clocks, wanted=options.years)
        if options.focus:
            chance = self.world.stream("focus faults")
            self.faults.pace, self.faults.length = chance.choice(scenario.paces_s), chance.choice(FOCUS_LENGTHS_S)
        self.scenario = scenario(self.context, self.faults)
        self.set_changes = SetChanges(self.cluster) if sets and not spread else None
        self.operator = Operator(self.context, self.phases.heal_at_s) if spread else None
        self.violations = self.cluster.findings.violations
        self.replicas: list[str] = []

    def _with_chunks(self, shape: ClusterOptions) -> ClusterOptions:
        chance = self.world.stream("tiny chunks")
        wanted = chance.random() < CHUNKS_SHARE
        if not (wanted if self.options.chunks is None else self.options.chunks):
            return shape
        return replace(
            shape,
            chunking_bytes=chance.choice((600, 2_000, 4_000)),
            chunking_batches_min=chance.choice((2, 4, 24)),
            chunking_after_s=chance.choice((0.0, 0.5, 3.0)),
            rise_after_s=0.0 if self.options.chunks else shape.rise_after_s,
        )

    def _shape(self) -> ClusterOptions:
        """Draw the cluster's options from the seed."""
        chance = self.world.stream("shape")
        compaction = self.world.stream("compaction shape")
        flow = self.world.stream("flow")
        network = NetworkOptions()
        drawn = chance.random() < 0.25
        if drawn if self.options.rough is None else self.options.rough:
            loss = chance.choice((0.005, 0.02, 0.08))
            network = NetworkOptions(datagrams=True, drop=loss, duplicate=loss, spike_chance=0.02)
        elif chance.random() < 0.3:
            network = NetworkOptions(delay_mean=chance.choice((0.001, 0.004)), spike_chance=0.01)
        if flow.random() < 0.3:
            network = replace(network, bytes_per_s=flow.choice((300_000, 2_000_000)))
        shape = ClusterOptions(
            nodes=chance.choice((3, 3, 3, 3, 5, 1)),
            groups=chance.choice((2, 4, 8)),
            segment_bytes=chance.choice((40, 64, 128, 256)) * 1024,
            tail_bytes_max=chance.choice((4, 64, 1024)) * 1024,
            window_slots=chance.choice((1, 3, 8)),
            value_bytes_max=flow.choice((250, 8 * 1024, 8 * 1024)),
            flight_bytes_max=flow.choice((1, 2 * 1024, 64 * 1024)),
            disk_bytes_per_s=self.world.stream("disk speed").choice((inf, inf, inf, inf, 1_000_000, 5_000_000)),
            small_bytes=self.world.stream("small").choice((64, 256, 1024)),
            network=network,
            clock_skew=chance.random() < 0.8,
            snapshot_segments=chance.choice((1, 1, 1, 3)),
            restart_work_max=self.world.stream("restart").choice((30, 1_000, RESTART_WORK_MAX)),
            chunk_bytes=self.world.stream("chunks").choice((1, 1_000, PROMISE_CHUNK_BYTES)),
            far_slots=self.world.stream("far").choice((20, 100, 4096)),
            rise_after_s=self.world.stream("levels").choice((0.0, 5.0, math.inf)),
            rewrite_below=self.world.stream("rewriting").choice((0.25, 0.5, 0.7)),
            compaction_bytes_min=compaction.choice((1, 400, 2000)),
            compaction_bytes_per_s=compaction.choice((200_000, 8_000_000)),
            compaction_keys_bytes_max=compaction.choice((1_000, 1_000_000)),
            memory_groups=self.world.stream("memory shape").choice((0, 1, 2)),
            apply_per_turn=self.world.stream("applying").choice((1, 20, 500)),
            scrub_bytes_s=self.world.stream("scrub").choice((0, 0, 96 * 1024)),
        )
        if self.options.nodes is not None:
            shape = replace(shape, nodes=self.options.nodes)
        return shape

    def run(self) -> Result:
        self.cluster.start_all()
        self.workload.start(self.phases.heal_at_s, also=self.years.topic)
        self.years.start(self.phases.heal_at_s)
        if self.cluster.options.memory_groups and self.options.background:
            self.memory_topic.start()
        if self.workload.available is not None:
            self.workload.available.start()
        if self.backups:
            BackupClient(self.context, self.cluster).start()
        self.scenario.start()
        self.faults.start(at=1.0)
        Liveness(self.cluster).start()
        if self.set_changes is not None:
            self.set_changes.start(self.phases.heal_at_s)
        if self.operator is not None:
            self.operator.start()
        if not (self._until(self.phases.heal_at_s) or self._heal() or self._finish() or self._drain()):
            self.cluster.compare_states()
            self.years.verify()
            self.scenario.verify()
            if self.workload.queues is not None:
                self.violations.extend(self.workload.queues.verify())
            self.replicas = self.cluster.describe()
            self.cluster.finish()
            self.workload.record_results()
            self.violations.extend(check_and_count(self.history))
            self._check_size()
            self._check_progress()
        result = self._result()
        self.workload.wind_up()
        self.scenario.wind_up()
        return result

    def _until(self, when: float) -> bool:
        """Run until ``when``. Return whether there was a violation."""
        try:
            broke = self.world.run(when, EVENTS_MAX)
        except EndlessStep:
            return True
        except TimeoutError:
            raise  # a campaign's limit on real time
        except Exception:  # noqa: BLE001 - nodes report their own exceptions, so this is a client, a fault or a check
            self.context.violate("workload-failed", traceback.format_exc())
            return True
        if self.world.events >= EVENTS_MAX and not self.violations:
            text = f"{EVENTS_MAX} events in {self.world.now:.3f} s: the run is in a loop"
            self.violations.append(Violation(RUNAWAY, text, self.world.now))
        return broke

    def _heal(self) -> bool:
        self.faults.heal()
        self.workload.heal()
        self.scenario.heal()
        return self._until(self.phases.stop_at_s)

    def _finish(self) -> bool:
        """Stop producing, and wait until every operation has ended and the replicas are equal."""
        self.context.producing = False
        limit = self.phases.stop_at_s + SETTLE_S + self.scenario.settle_s
        rest = self.phases.stop_at_s + self.phases.rest_s
        if self.workload.queues is not None:
            limit += QUEUES_SETTLE_S
        if self.operator is not None:
            limit += MOVES_SETTLE_S

        def finished() -> bool:
            return (
                self.world.now >= rest
                and self.workload.idle()
                and not self.scenario.unfinished()
                and self.memory_topic.idle()
                and self.cluster.replicas_equal()
                and self.cluster.rest_compaction()
            )

        if self._run_while_draining(limit, finished):
            return True
        unsettled = self.workload.queues is not None and self.workload.queues.unsettled()
        needs_dates = unsettled or self.scenario.needs_dates()
        if needs_dates and self.context.time.holds_dates(0.0, self.world.now):
            self._waited_s = HOLD_S
            if self._run_while_draining(limit + HOLD_S, finished):
                return True
        self.history.unfinished.extend([*self.workload.unfinished(), *self.scenario.unfinished()])
        if not self.cluster.replicas_equal():
            self.history.unfinished.extend(["replicas differ", *self.cluster.describe()])
        if not self.cluster.rest_compaction() and not self.history.unfinished:
            self.history.unfinished.append("compaction does not finish")
        return self._until(max(self.world.now + 0.5, self.phases.seconds_min - 1.0))

    def _drain(self) -> bool:
        """Read everything back from every node."""
        self.cluster.check_repairs()
        self.context.reading = False
        waits = OpenWaits(self.cluster)
        members = self.cluster.members
        drainers: list[Client] = [Drainer(self.context, node) for node in members]
        drainers += [MemoryTopicReader(self.memory_topic, node) for node in members]
        for drainer in drainers:
            drainer.start()
        # A Paxos group may still move to its preferred leader if a node started late.
        equal = self.scenario.replicas_equal
        if self._run_until(self.world.now + DRAIN_S, lambda: all(d.idle() for d in drainers) and equal()):
            return True
        self.history.unfinished.extend(drainer.describe() for drainer in drainers if not drainer.idle())
        if self._run_until(self.world.now + WAIT_S, waits.have_ended):
            return True
        waits.report()
        if self._until(max(self.world.now, self.phases.seconds_min)):
            return True
        return self._run_until(self.world.now + DRAIN_S, equal)  # background work may have begun another write

    def _run_until(self, limit: float, done: Callable[[], bool]) -> bool:
        """Run until ``done``, polled every 50 ms, or until ``limit``. Return whether there was a violation."""
        while self.world.now < limit and not done():
            if self._until(min(limit, self.world.now + 0.05)):
                return True
        return False

    def _run_while_draining(self, limit: float, done: Callable[[], bool]) -> bool:
        """Like ``_run_until``, but continue beyond ``limit`` while slow consumers, replicas or spools catch up."""
        backlog = 0
        limit -= PROGRESS_S
        for extension in itertools.count():
            if self._run_until(limit, done):
                return True
            before, backlog = backlog, self._backlog()
            if self.world.now < limit or (extension and backlog >= before):
                break
            limit += PROGRESS_S
        return False

    def _backlog(self) -> int:
        queues, classic = self.workload.queues, self.workload.classic
        processes = filter(None, map(self.cluster.process_of, self.cluster.members))
        groups = [group for process in processes for group in process.node.local_groups.here]
        return (
            sum(max(group.replica.learner.known - group.machine.applied, 0) for group in groups)
            + sum(len(computer.disk.spool) for computer in self.cluster.computers.values())
            + (0 if queues is None else len(queues.unsettled()))
            + (0 if classic is None else sum(classic.backlog().values()))
        )

    def _check_size(self) -> None:
        operations = self.history.operations()
        too_few = self.options.background and operations < OPERATIONS_PER_S * max(
            self.phases.seconds_min, self.world.now - self._waited_s
        )
        if self.options.minimum and (too_few or self.faults.injected < 1):
            text = f"{operations} operations and {self.faults.injected} faults are too few to prove anything"
            self.violations.append(Violation("too-small", text, self.world.now))

    def _check_progress(self) -> None:
        """Fail a run in which an enabled workload did nothing, because its checks then pass trivially."""
        coverage = self.cluster.coverage
        done = self.workload.progress() | {name: coverage[name] for name in self.scenario.required}
        if self.backups:
            done["backups"] = coverage["backup_cuts"] + coverage["backup_cuts_failed"]  # slow links allow no cut
        idle = [name for name, count in done.items() if not count]
        if idle and self.options.minimum and not self.violations:
            self.violations.append(Violation("idle-workload", f"no progress in: {', '.join(idle)}", self.world.now))

    def _result(self) -> Result:
        coverage = self.cluster.coverage
        coverage["chosen_slots"] = self.cluster.ledger.votes.chosen_slots
        for name in ("node-failed", "restless"):  # they apply to every turn
            self.context.tally.judge(name, coverage["turns"])
        coverage["acknowledged"] = sum(send.status == "ok" for send in self.history.sends)
        coverage["torn_writes"] = sum(computer.disk.torn_writes for computer in self.cluster.computers.values())
        failed = bool(self.violations)
        return Result(
            self.seed,
            list(self.violations),
            self.world.trace_hash(),
            self.world.now,
            self.world.events,
            self.history.operations(),
            self.faults.injected,
            coverage,
            self.asked,
            self.cluster.findings.focus,
            (self.replicas or self.cluster.describe()) if failed else [],
            self.world.transcript if failed or self.trace else (),
            self.trace,
            self.cluster.findings.tally,
        )

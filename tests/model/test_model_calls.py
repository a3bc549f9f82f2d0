"""Every public call of the SDK is a step of the job model, or is exempt for a reason."""

import inspect
import re
from pathlib import Path

import corgi
from model.jobs.run import JobRun

# Each entry is a class, and then its exempt methods. A class alone stands for all of them.
EXEMPT = {
    "It only reads.": (
        "Corgi events get health history lateness mirrors replay replay_batches search status topic_known trace",
        "Corgi trace_page transactions whoami",
        "DeadLetters backlog page unresolved",
        "Groups describe filters get_filter idle list oldest",
        "JobBatch follow result results status",
        "Jobs finished list",
        "Queues controls describe list page peek stats top workers",
        "Schedules get list",
        "SubmittedJob follow result status",
        "Timers list page",
        "Topic get replay",
        "Topics describe fetch list nodes offset_totals offsets read sizes",
        "Subscription",
    ),
    "It sends nothing to the cluster.": (
        "Codec", "CorgiError", "DeadLetter", "Endpoint", "JobFailed", "Message", "Outcomes", "PendingReceipt",
        "Settlement", "TLS",
        "App around around_step job",
        "Context idempotency_key",
        "Corgi batch dead_letters job named ready topic",
        "Delivered extend header",
        "JobTopic batch job named",
        "QueueReader ready",
        "Received header",
        "Receiver fileno ready",
        "Topic decoded result returning",
    ),
    "It encodes values, and makes the untyped call, which is a step.": (
        "AsyncFunction", "BlockingFunction", "Function", "PlainFunction",
        "BlockingFunctionJob", "FunctionJob",
        "App client run",
        "Context progress",
        "JobTopic request submit submit_batch",
        "Topic publish publish_many publish_nowait queue receiver run run_batches",
    ),
    "The model of flows makes this call, or its form for coroutines.": (
        "BlockingContext", "BlockingSaga",
        "Context call call_all race sleep step wait_for",
        "JobBatch send",
        "SubmittedJob send",
    ),
    "A step makes this call through another: a context manager, `publish`, `queue` or `receiver`.": (
        "Corgi open_queue open_receiver",
        "QueueReader close",
        "Receiver close",
        "Timers start",
    ),
    "It sends the request of a step: CancelTimer, Decide, or StartWorker and StopWorker.": (
        "Timer cancel",
        "Corgi answer settle",
        "Receiver set_topics",
    ),
    "It reads by partition or commits offsets, which are separate from a queue's settlements.": (
        "Atomic checkpoint",
        "Corgi open_group_subscription open_subscription run_in subscribe",
        "GroupSubscription",
        "Topic subscribe",
    ),
    "It writes a trace event or a copy for the dead letters, and leaves the job as it is.": (
        "Received record_failure",
    ),
    "It stores a step and a name, and leaves the job as it is.": ("Context add_name",),
    "It is a step, and tests/databases checks its writes.": ("Context transaction",),
    "It is part of a flow, and tests/model/test_business_flows.py checks it.": (
        "Context continue_as_new patched receive saga sleep_until", "Saga",
    ),
    "It changes the cluster or its users, and no topic.": ("Corgi raise_level", "Nodes", "Tokens", "Users"),
}  # fmt: skip
STEP_CALLS = {call for kind in JobRun.step_kinds for call in kind.calls}


def methods_of(kind):
    return [name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")]


async def test_every_call_is_a_step_or_exempt(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    exported = [getattr(corgi, name) for name in corgi.__all__]
    parts = [type(part) for name, part in vars(mq).items() if not name.startswith("_")]
    classes = {kind.__name__: kind for kind in (*exported, *parts) if inspect.isclass(kind)}
    public = {f"{name}.{method}" for name, kind in classes.items() for method in methods_of(kind)}
    exempt = set()
    for entries in EXEMPT.values():
        for name, *methods in map(str.split, entries):
            exempt |= {f"{name}.{method}" for method in methods or methods_of(classes[name])}

    assert not public - STEP_CALLS - exempt, "add a step to tests/model/jobs, or a reason to EXEMPT"
    assert not (STEP_CALLS | exempt) - public, "these calls no longer exist"
    assert not STEP_CALLS & exempt


def test_declared_calls_are_made():
    source = "".join(path.read_text(encoding="utf-8") for path in Path(__file__).with_name("jobs").glob("*.py"))
    assert not [call for call in STEP_CALLS if f".{call.partition('.')[2]}(" not in source]


def test_rules_import_nothing_from_corgi():
    for name in ("states.py", "jobs/records.py", "jobs/rules.py", "jobs/comparison.py"):
        source = (Path(__file__).parent / name).read_text(encoding="utf-8")
        assert not re.search(r"^(from|import) corgi", source, re.MULTILINE), name

"""One shift of the laboratory, checked against the ledger. `--faults` also deploys and kills."""

import sys
import time
import uuid
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

from rig import running

import corgi


def check(what: str, got: object, expected: object) -> None:
    print(what, "ok" if got == expected else f"WRONG: {got} instead of {expected}", flush=True)


with running() as rig:
    import lab
    from django.db import connection, transaction

    lab.create_tables()
    workers = [rig.worker(), rig.worker()]
    drawn = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Oslo"))
    fates = [lab.Fate.RELEASED] * 4 + [lab.Fate.HAEMOLYSED, lab.Fate.WITHDRAWN]
    samples = [lab.Sample(uuid.uuid4(), "hospital", "ward", drawn, 300, lab.Fate.RELEASED)]
    samples += [lab.Sample(uuid.uuid4(), f"clinic{n % 5}", f"p{n % 13}", drawn, 3, fates[n % 6]) for n in range(30)]
    jobs = {sample: lab.process.sync.job(lab.order(sample)) for sample in samples}
    for sample, job in jobs.items():
        if sample.fate is lab.Fate.RELEASED:
            for comment in ("first", "second", "signed"):
                with transaction.atomic():
                    job.send_in(connection, "comments", comment)
    controls = [lab.Assay(uuid.uuid4(), number) for number in range(20)]
    batch = lab.measure.sync.submit_batch(controls, then=lab.calibrated.message("monday"))

    def entries(kind: str) -> list[tuple[str, str]]:
        return list(lab.Entry.objects.filter(kind=kind).order_by("id").values_list("subject", "detail"))

    def subjects(kind: str) -> list[str]:
        return sorted(subject for subject, _ in entries(kind))

    if "--faults" in sys.argv:
        while not entries("reserved"):
            time.sleep(0.1)
        workers[0].kill()
        rig.worker(2)
        time.sleep(2)
        rig.nodes[1].kill()
        time.sleep(2)
        workers[1].terminate()
        rig.worker(2)
        rig.node(1)
        rig.database("restart")
        connection.close()
    waiting = {sample for sample in samples if sample.fate is lab.Fate.WITHDRAWN}
    while waiting:
        time.sleep(0.5)
        for sample in [sample for sample in waiting if str(sample.barcode) in subjects("reserved")]:
            lab.process.sync.named(str(sample.barcode)).cancel()
            waiting.remove(sample)
    outcomes, expected = [], []
    for sample, job in jobs.items():
        try:
            outcomes.append(repr(job.result(timeout="2m")))
        except corgi.JobFailed as failure:
            outcomes.append(failure.state)
        report = lab.Report(Decimal("0.10") * sum(range(sample.assays)), ["first", "second"], drawn)
        expected.append({"released": repr(report), "haemolysed": "None", "withdrawn": "cancelled"}[sample.fate.value])
    check("outcomes", [pair for pair in zip(outcomes, expected, strict=True) if pair[0] != pair[1]], [])
    check("controls", batch.results(), [Decimal("0.10") * number for number in range(20)])
    time.sleep(5)
    released = sorted(str(sample.barcode) for sample in samples if sample.fate is lab.Fate.RELEASED)
    check("reports", subjects("reported"), released)
    check("archive", subjects("archived"), released)
    check("reagents", set(subjects("returned")), {str(sample.barcode) for sample in samples} - set(released))
    check("order", *(sorted(entries(kind), key=lambda entry: entry[0]) for kind in ("accessioned", "ordered")))
    check("callback", set(subjects("calibrated")), {"monday"})
    print({kind: len(entries(kind)) for kind in ("reviewed", "notified", "fridge")})

"""Plans, which are the programs that flows run. A plan is a sequence of operations, and each begins with its kind.

| Operation | Effect |
|---|---|
| ``("step", SECONDS, FAILURES)`` | A step that first fails some attempts. Each execution returns another value. |
| ``("caught",)`` | A step that fails once. The flow catches that, and takes another step. |
| ``("outside", SECONDS)`` | Work outside steps |
| ``("race", SECONDS, SECONDS)`` | A race of two sleeps, each of which a step follows. Its value is the winner. |
| ``("broken",)`` | A step that makes a dead letter, until letters are retried |
| ``("sleep", SECONDS)`` | A sleep |
| ``("wait", SECONDS, CATCHES)`` | A wait for a value. With ``CATCHES``, its timeout is a value too. |
| ``("call", FUNCTION, CATCHES, PLAN)`` | A call. With ``CATCHES``, the state of a failed child is its value. |
| ``("call_all", FUNCTION, CATCHES, PLAN, ...)`` | The same for several children |
| ``("branches", PLAN, ...)`` | Plans that run at once |
| ``("kill", MS)``, ``("stall", MS)`` | A fault of the worker, this long after the first attempt has come here |
"""

FUNCTIONS = ("one", "two", "three")
DEPTH = 3
TIMEOUT_S = 4  # the longest
WEIGHTS = {
    "step": 6,
    "broken": 1,
    "sleep": 2,
    "wait": 3,
    "caught": 2,
    "outside": 1,
    "race": 1,
    "kill": 0.4,
    "stall": 0.4,
}
NESTING_WEIGHTS = {"call": 5, "call_all": 3, "branches": 3}


def draw_plan(chance, depth=DEPTH):
    return tuple(_draw_operation(chance, depth) for _ in range(chance.randint(1, max(depth, 2))))


def draw_failing_plan(chance, function):
    """Return a plan that a child makes a dead letter. The child mostly has to wait once its own letter is retried."""
    rest = (("wait", None, False),) if chance.random() < 0.7 else draw_plan(chance, 1)
    siblings = [draw_plan(chance, 1)] if chance.random() < 0.3 else []
    callee = chance.choice([name for name in FUNCTIONS if name != function])
    return (("call_all", callee, False, (("broken",), *rest), *siblings),)


def _draw_operation(chance, depth):
    weights = WEIGHTS | (NESTING_WEIGHTS if depth > 1 else {})
    [kind] = chance.choices(list(weights), list(weights.values()))
    catches = chance.random() < 0.5
    match kind:
        case "step":
            return kind, chance.choice((0, 0, 0, 0.01, 0.3, 2)), chance.choice((0, 0, 0, 1, 2))
        case "outside":
            return kind, chance.choice((0, 0.01, 2))
        case "race":
            return kind, chance.choice((0, 0.2, 2)), chance.choice((0, 0.2, 2))
        case "sleep":
            return kind, chance.choice((0, 0.005, 0.2, 2, 15))
        case "wait":
            return kind, chance.choice((None, None, 0.2, TIMEOUT_S) if catches else (None, TIMEOUT_S)), catches
        case "kill" | "stall":
            return kind, chance.randrange(20) / 2
        case "call":
            return kind, chance.choice(FUNCTIONS), catches, draw_plan(chance, depth - 1)
        case "call_all":
            return kind, chance.choice(FUNCTIONS), catches, *_draw_plans(chance, depth - 1)
        case "branches":
            return kind, *_draw_plans(chance, depth - 1)
    return (kind,)


def _draw_plans(chance, depth):
    return [draw_plan(chance, depth) for _ in range(chance.randint(2, 3))]


def named(plan, prefix=""):
    """Return the operations of a plan with the names of their steps."""
    return [(f"{prefix}{number}", operation) for number, operation in enumerate(plan)]


def branches_of(name, operation):
    return [named(plan, f"{name}.{number}.") for number, plan in enumerate(operation[1:])]


def waits_in(operations):
    """Yield the name and the timeout of each wait of one job."""
    for name, operation in operations:
        if operation[0] == "wait":
            yield name, operation[1]
        elif operation[0] == "branches":
            for branch in branches_of(name, operation):
                yield from waits_in(branch)

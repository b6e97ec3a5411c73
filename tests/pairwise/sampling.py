"""Chooses few cells that contain every feasible pair of values."""

from collections.abc import Iterator, Sequence
from itertools import combinations, product
from random import Random

from cells import DIMENSIONS, Cell, Rule
from model import FALSE_CONDITIONS
from refusals import MEANINGLESS, MISSING, REFUSALS

Domains = dict[str, frozenset[str]]
Pair = frozenset[tuple[str, str]]

EVERYTHING: Domains = {name: frozenset(values) for name, values in DIMENSIONS.items()}
TRIPLE = "operation", "api", "keyspace"
INFEASIBLE = [*MEANINGLESS, *MISSING]

# A refusal or a false condition hides what the other values of its cell would do. A pair is
# therefore sampled in the first of these classes that can have it. Each lists what it excludes.
CLASSES: dict[str, Sequence[Rule]] = {
    "effective": [*INFEASIBLE, *REFUSALS, *FALSE_CONDITIONS],
    "served": [*INFEASIBLE, *REFUSALS],
    "feasible": INFEASIBLE,
}


def all_pairs() -> Iterator[Pair]:
    values = [[(name, value) for value in values] for name, values in DIMENSIONS.items()]
    for first, second in combinations(values, 2):
        yield from map(frozenset, product(first, second))


def pairs_of(cell: Cell) -> set[Pair]:
    return set(map(frozenset, combinations(cell._asdict().items(), 2)))


def within(domains: Domains, limits: Domains) -> Domains:
    return {name: values & limits.get(name, values) for name, values in domains.items()}


def having(domains: Domains, pair: Pair) -> Domains:
    return within(domains, {name: frozenset([value]) for name, value in pair})


def narrowed(domains: Domains, excluded: Sequence[Rule]) -> Domains | None:
    """Removes the values that would complete a rule. Returns None if no cell remains."""
    if not all(domains.values()):
        return None
    for rule in excluded:
        if all(domains[name] & values for name, values in rule.values.items()):
            match [name for name, values in rule.values.items() if domains[name] - values]:
                case []:
                    return None
                case [name]:
                    return narrowed(domains | {name: domains[name] - rule.values[name]}, excluded)
    return domains


def find(start: Domains, excluded: Sequence[Rule], seen: set[Pair], random: Random) -> Cell | None:
    """Searches all cells for one that no rule excludes, and prefers pairs that are not `seen`."""
    if (domains := narrowed(start, excluded)) is None:
        return None
    fixed = [(name, min(values)) for name, values in domains.items() if len(values) == 1]
    if len(fixed) == len(domains):
        return Cell(**dict(fixed))
    name = next(name for name, values in domains.items() if len(values) > 1)
    values = random.sample(sorted(domains[name]), len(domains[name]))
    values.sort(key=lambda value: sum(frozenset([(name, value), it]) in seen for it in fixed))
    tries = (find(domains | {name: frozenset([it])}, excluded, seen, random) for it in values)
    return next(filter(None, tries), None)


def sample(domains: Domains, seed: int) -> list[Cell]:
    random = Random(seed)
    cells: list[Cell] = []
    seen: set[Pair] = set()

    def add(start: Domains, excluded: Sequence[Rule]) -> None:
        if cell := find(start, excluded, seen, random):
            cells.append(cell)
            seen.update(pairs_of(cell))

    def cover(excluded: Sequence[Rule]) -> None:
        for pair in all_pairs():
            if pair not in seen:
                add(having(domains, pair), excluded)

    cover(CLASSES["effective"])
    # An API is most often refused by accident in one operation and one kind of keyspace.
    present = {(cell.operation, cell.api, cell.keyspace) for cell in cells}
    for triple in product(*(DIMENSIONS[name] for name in TRIPLE)):
        if triple not in present:
            add(having(domains, frozenset(zip(TRIPLE, triple, strict=True))), CLASSES["effective"])
    cover(CLASSES["served"])
    # Each API and operation meets each refusal alone, so that no other can stand in for it.
    for refusal in REFUSALS:
        others = [it for it in CLASSES["served"] if it is not refusal]
        start = within(domains, refusal.values)
        for name in ("api", "operation"):
            for value in sorted(start[name]):
                add(start | {name: frozenset([value])}, others)
    cover(CLASSES["feasible"])
    return list(dict.fromkeys(cells))


def gaps(cells: list[Cell]) -> Iterator[str]:
    """Describes what a sample of all cells lacks."""
    for name, excluded in CLASSES.items():
        members = [cell for cell in cells if not any(rule.matches(cell) for rule in excluded)]
        seen = set().union(*map(pairs_of, members))
        for pair in set(all_pairs()) - seen:
            if find(having(EVERYTHING, pair), excluded, seen, Random(0)):
                yield f"no {name} cell has {sorted(pair)}"
    met = [[it for it in REFUSALS if it.matches(cell)] for cell in cells]
    for refusal in REFUSALS:
        if [refusal] not in met:
            yield f"no cell meets only the refusal: {refusal.why}"
    served = [cell for cell, refusals in zip(cells, met, strict=True) if not refusals]
    for name, values in EVERYTHING.items():
        # These values exist to be refused.
        for value in values - {getattr(cell, name) for cell in served} - {"anonymous", "old-fence"}:
            yield f"no served cell has {name}={value}"

"""One-shot and interactive transactions."""

import asyncio
from functools import partial

import pytest

import quorate
from quorate import Client, txn


def test_branches_and_results(db: Client) -> None:
    revision = db.put("one/a", "50").revision
    commit = partial(
        db.commit,
        when=[
            txn.number("one/a") >= 50,
            txn.number("one/a") <= 50,
            txn.value("one/a") != "5",
            txn.revision("one/a") == revision,
            txn.count("one/") < 2,
            txn.count("one/") > 0,
            txn.exists("one/a"),
            txn.absent("one/b"),
        ],
        then=[txn.increment("one/a", -30), txn.put("one/b", "30"), txn.get("one/b")],
        otherwise=[txn.get("one/c"), txn.delete("one/a"), txn.delete_range("one/")],
    )
    result = commit()
    assert result and result.results == [20, None, b"30"]
    [[row]] = db.commit(then=[txn.scan("one/", limit=1, reverse=True)]).results
    assert (row.key, row.log_time) == (b"one/b", result.log_time)
    result = commit()
    assert not result and result.results == [None, True, 1]


@pytest.mark.parametrize("raises", [False, True])
def test_a_conflict_runs_the_function_again(db: Client, raises: bool) -> None:
    db.put("run/from", "old")
    seen = []

    def move(t: quorate.Transaction) -> list[tuple[bytes, bytes]]:
        seen.append(value := t.get("run/from") or b"")
        if value == b"old":
            db.put("run/from", "new")
            assert not raises
        t.put("run/to", value)
        t.delete("run/from")
        return t.items("run/")

    assert db.transact(move) == [(b"run/to", b"new")]
    assert seen == [b"old", b"new"]
    assert db.get_many(["run/from", "run/to"]) == [None, b"new"]


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
def test_an_exception_discards_the_writes(db: Client, error: type[BaseException]) -> None:
    def fail(t: quorate.Transaction) -> None:
        t.put("discarded", t.get("discarded") or "x")
        raise error

    with pytest.raises(error):
        db.transact(fail)
    assert db.get("discarded") is None


def test_writes_are_never_silently_dropped(db: Client) -> None:
    with pytest.raises(quorate.Closed, match="has returned"):
        db.transact(lambda t: t).put("late", "x")
    with pytest.raises(TypeError, match="coroutine"):
        _ = db.transact(lambda _: asyncio.sleep(0))


def test_a_conflict_does_not_hide_an_unknown_outcome(db: Client) -> None:
    def write_outside(t: quorate.Transaction) -> None:
        if t.get("outside") is None:
            db.put("outside", "")
            raise quorate.OutcomeUnknown

    with pytest.raises(quorate.OutcomeUnknown):
        db.transact(write_outside)

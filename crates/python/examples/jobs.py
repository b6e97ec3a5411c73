"""A worker that bills the orders of a queue. Start as many as you like.

for name in 1 2 3 4 5 6 7 8; do python3 jobs.py worker-$name & done
kvctl put 'queue/orders/{17}' 250
kvctl get reports/billed
"""

import os
import random
import sys
import threading
import time

import database

import quorate
from quorate import txn

# Another worker takes over this long after one has died.
TTL = int(os.environ.get("WORKER_TTL", 10))


def send_invoice(order: bytes) -> None:
    """Stands for the real work, which runs again if a worker loses its claim."""
    print("invoice", order.decode(), flush=True)
    time.sleep(0.3)


def bill_one(db: quorate.Client, lease: quorate.Lease) -> bool:
    """Claims and bills one of the first free orders, and returns whether there was one."""
    claimed, owner = set(db.keys("queue/claims/")), str(lease.id)
    orders = list(db.scan("queue/orders/", limit=len(claimed) + 16))
    # In a common order, all idle workers would compete for the same claim.
    random.shuffle(orders)
    for order in orders:
        name = order.key.removeprefix(b"queue/orders/")
        claim = b"queue/claims/" + name
        if claim not in claimed and db.commit(
            when=[txn.revision(order.key) == order.revision, txn.absent(claim)],
            then=[txn.put(claim, owner, lease=lease)],
        ):
            send_invoice(name)
            # The order leaves the queue together with its only effect on the total.
            add = txn.increment("reports/billed", int(order.value))
            done = [add, txn.delete(order.key), txn.delete(claim)]
            db.commit(when=[txn.value(claim) == owner], then=done)
            return True
    return False


def work() -> None:
    while True:
        # After an error, the lease ends, which frees the claim.
        with database.recovering(), database.client() as db, db.lease(TTL) as lease:
            with db.watch("queue/") as changes:
                while not lease.lost:
                    while changes.poll():
                        pass
                    if not bill_one(db, lease):
                        changes.poll(TTL)


def report(name: str) -> None:
    """Publishes the length of the queue each second, whenever this worker is elected to."""
    while True:
        with database.recovering(), database.client() as db:
            with db.campaign("reports/reporter", name, ttl=TTL) as leadership:
                while not leadership.wait_lost(1):
                    db.put("reports/waiting", str(db.count("queue/orders/")), guard=leadership)


if __name__ == "__main__":
    threading.Thread(target=report, args=[sys.argv[1]], daemon=True).start()
    work()

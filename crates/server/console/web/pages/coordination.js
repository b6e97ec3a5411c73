// Transactions, leases, locks and their waiters.

import { asFailure, rpc } from "../lib/api.js";
import { toHex } from "../lib/bytes.js";
import { activity, clusterMap, isCrdt } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { age, count, millis, plural, span } from "../lib/format.js";
import { go, param } from "../lib/route.js";
import { query } from "../lib/store.js";
import { empty, loaded, notice } from "../ui/states.js";
import { badge, button, card, keyLink, meter, muted, select, table } from "../ui/widgets.js";

/** Each lease costs a request for its keys. */
const LEASES_SHOWN = 10;
const KEYS_SHOWN = 3;
const TRANSACTIONS_SHOWN = 20;

/** @param {Methods["Txn/ListTransactions"]} list */
const transactionList = ({ transactions, unreachable_shards: unreachable, more }) => [
  unreachable.length > 0 &&
    notice("warn", "Incomplete", `No leader reported for ${plural(unreachable.length, "shard")}.`),
  transactions.length
    ? table(transactions.slice(0, TRANSACTIONS_SHOWN), (txn) => txn.id, {
      Transaction: (txn) => h("code", {}, toHex(atob(txn.id))),
      "Anchor key": (txn) =>
        [txn.anchor && keyLink(txn.keyspace, atob(txn.anchor)), " ", muted(txn.keyspace)],
      State: (txn) => txn.committed ? badge("good", "committed") : badge("info", "prepared"),
      "#Age": (txn) => span(millis(txn.age)),
      "#Shards": (txn) => txn.shards.length,
      "#Intents": (txn) => count(txn.intent_count),
      "#Waiters": (txn) => count(txn.waiter_count),
    })
    : empty("good", "No prepared transactions", "They appear while they hold keys."),
  (more || transactions.length > TRANSACTIONS_SHOWN) &&
    h("p.padded.muted", {}, "Younger transactions are omitted."),
];

/** @param {Activity} data */
const lockQueues = ({ locks }) => locks.length
  ? table(locks, (lock) => `${lock.keyspace} ${lock.key}`, {
    Lock: (lock) => keyLink(lock.keyspace, atob(lock.key)),
    Keyspace: (lock) => lock.keyspace,
    "#Waiters": (lock) => lock.waiters,
    "Leases in the queue": (lock) => h("span.key", {}, lock.lease_ids.join(", ")),
  })
  : empty("lock", "Nobody waits for a lock", "Held locks are among the keys of leases.");

/** @param {string} keyspace @param {U64} after_id @param {AbortSignal} signal */
async function loadLeases(keyspace, after_id, signal) {
  const { leases, more } = await rpc("Leases/ListLeases", { keyspace, after_id }, { signal });
  const rows = [];
  for (const lease of leases.slice(0, LEASES_SHOWN)) {
    try {
      const message = { keyspace, id: lease.id, keys: true };
      rows.push({ ...lease, ...await rpc("Leases/GetLease", message, { signal }) });
    } catch (error) {
      if (asFailure(error).reason !== "REASON_NO_LEASE") throw error;
    }
  }
  return { rows, next: more || leases.length > LEASES_SHOWN ? rows.at(-1)?.id : undefined };
}

function leasesCard() {
  const [keyspace, after] = [param("keyspace") || "default", param("after")];
  const names = clusterMap().data?.keyspaces.flatMap((it) => isCrdt(it) ? [] : it.name);
  const state = query(`leases ${keyspace} ${after}`,
    (signal) => loadLeases(keyspace, after || "0", signal), { every: 5000 });
  return card("Leases and held locks", [
    after && button("First", () => go({ after: "" })),
    state.data?.next && button("Next", () => go({ after: state.data?.next })),
    names && select("Keyspace", names.map((name) => [name, name]), keyspace,
      (name) => go({ keyspace: name, after: "" })),
  ], loaded(state, ({ rows }) => rows.length
    ? table(rows, (lease) => lease.id, {
      Lease: (lease) => h("code", {}, lease.id),
      Remaining: ({ remaining, ttl }) => meter(millis(remaining) / millis(ttl),
        `${age(millis(remaining))} of ${age(millis(ttl))}`),
      "Keys and locks": ({ keys, more }) => keys[0] && h("div.row", {},
        keys.slice(0, KEYS_SHOWN).map((key) => keyLink(keyspace, atob(key))),
        (more || keys.length > KEYS_SHOWN) && muted("and more")),
    })
    : empty("events", "No leases", "This keyspace has none that you may use.")));
}

export const coordinationTab = () => [
  leasesCard(),
  card("Awaited locks", "Longest queue first", loaded(activity(), lockQueues)),
  card("Transactions", "Oldest first", loaded(
    query("transactions", (signal) => rpc("Txn/ListTransactions", {}, { signal })),
    transactionList)),
];

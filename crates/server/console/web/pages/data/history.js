// The recorded values of a key, which can be viewed and restored.

import { asFailure, rpc, watch } from "../../lib/api.js";
import { fromListed } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { clock, day, logMillis } from "../../lib/format.js";
import { keep, query } from "../../lib/store.js";
import { empty, loaded } from "../../ui/states.js";
import { button, muted, table } from "../../ui/widgets.js";
import { ROWS, changeBadge, changeTime, notRecording } from "./changes.js";
import { excerpt, valueView } from "./value.js";

/**
 * @typedef {{revision: U64, time: U64, bytes: Bytes, excerpt: string, temporary: boolean}} Version
 *   `temporary`: it is known to have had a TTL or a lease.
 * @typedef {{change?: Pick<Change, "type" | "cause">, revision: U64, time: U64,
 *   version?: Version, previous?: Version}} Row `version` is what was written or deleted.
 * @typedef {{rows: Row[], since?: U64, until: U64, revision: U64}} KeyHistory
 */

/** The start of the history differs between shards, and advances meanwhile. */
const ATTEMPTS = 5;
/** The earliest log time that a watch accepts, `CUT_MIN`. Zero would start it now. */
const EARLIEST = String(2 ** 48);

/** @param {ListedVersion | undefined} entry @returns {Version | undefined} */
function toVersion(entry) {
  if (!entry || (entry.value ?? entry.value_base64) === undefined) return undefined;
  const { revision, time, expires_at_ms, lease_id } = entry;
  const bytes = fromListed(entry, "value");
  const temporary = Boolean(expires_at_ms ?? lease_id);
  return { revision, time, bytes, excerpt: excerpt(bytes), temporary };
}

/** @param {Row[]} rows Newest first. @param {Change} change @returns {Row[]} */
function extended(rows, change) {
  const { type, cause, revision, time } = change;
  // Only the change that wrote a value tells its lifetime.
  const last = rows[0]?.version;
  const previous = last?.revision === change.previous?.revision ? last : toVersion(change.previous);
  if (previous && cause !== "write") previous.temporary = true;
  const version = type === "put" ? toVersion(change) : previous;
  return [{ change: { type, cause }, revision, time, version, previous }, ...rows].slice(0, ROWS);
}

/**
 * @param {{keyspace: string, key: Bytes}} target @param {U64} revision @param {AbortSignal} signal
 * @param {KeyHistory} [known] @returns {Promise<KeyHistory>}
 */
async function loadHistory(target, revision, signal, known) {
  if (known?.revision === revision) return known;
  const { time: until } = await rpc("History/Cut", { keyspace: target.keyspace }, { signal });
  let { rows = [], since, until: after = EARLIEST } = known ?? {};
  for (let attempt = 1; BigInt(after) < BigInt(until); attempt++) {
    try {
      const params = { ...target, after, until, previous: "true" };
      for await (const { changes } of watch(params, signal)) {
        rows = changes.slice(-ROWS).reduce(extended, rows);
      }
      break;
    } catch (error) {
      const { reason, logTime } = asFailure(error);
      if (reason !== "REASON_COMPACTED" || !logTime || attempt === ATTEMPTS) throw error;
      [rows, since, after] = [[], logTime, logTime];
    }
  }
  return { rows, since, until, revision };
}

/** Adds the value that the oldest change replaced. @param {Row[]} rows @returns {Row[]} */
function withReplaced(rows) {
  const { change, previous: version } = rows[rows.length - 1];
  return version && change?.type === "put"
    ? [...rows, { revision: version.revision, time: version.time, version }] : rows;
}

/**
 * @param {string} keyspace @param {Bytes} key @param {U64} revision The current one.
 * @param {(version: Version) => void} [restore] Absent if the user may not write the key.
 */
export function keyHistory(keyspace, key, revision, restore) {
  const id = `history ${keyspace} ${key}`;
  const state = query(id, (signal, /** @type {KeyHistory | undefined} */ known) =>
    loadHistory({ keyspace, key }, revision, signal, known));
  if (state.error?.reason === "REASON_NOT_RECORDING") return notRecording(keyspace);
  const chosen = keep(`chosen ${id}`, () => /** @type {{version?: Version}} */ ({}));
  const viewed = chosen.version;
  /** @param {Row} row */
  const actions = ({ version }) => version && h("div.row.actions", {},
    button("View", () => { chosen.version = version; }),
    version.revision === revision ? muted("current")
      : restore && button("Restore", () => restore(version)));
  return loaded(state, ({ rows, since }) => {
    const start = since
      ? `The history starts on ${day(logMillis(since))} at ${clock(logMillis(since))}.` : "";
    if (!rows.length) return empty("events", "No recorded changes", start);
    const extent = rows.length === ROWS ? `These are the last ${ROWS} changes.` : start;
    return [
      viewed && h("div.version", { key: viewed.revision },
        h("div.row.apart.padded", {}, h("h2", {}, `The value of revision ${viewed.revision}`),
          button("Close", () => { chosen.version = undefined; }, { autofocus: true })),
        valueView(keyspace, key, viewed.revision, () => viewed.bytes)),
      table(withReplaced(rows), (row) => row.revision, {
        Time: (row) => changeTime(row.time),
        Change: (row) => changeBadge(row.change),
        "#Revision": (row) => row.revision,
        Value: ({ change, version }) => version && [
          change?.type === "delete" && h("small", {}, "The deleted value:"),
          version.bytes ? h("div.key.excerpt", {}, version.excerpt) : muted("Empty"),
        ],
        Actions: actions,
      }),
      extent && h("p.padded.muted", {}, extent),
    ];
  });
}

// A key's history and the live tail, which both come from watches.

import { asFailure, rpc, watch } from "../../lib/api.js";
import { fromEscaped, fromListed, toEscaped } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { clock, day, logMillis } from "../../lib/format.js";
import { go, param } from "../../lib/route.js";
import { grantedRanges } from "../../lib/session.js";
import { keep, query, redraw } from "../../lib/store.js";
import { empty, failure, loaded, loading, notice } from "../../ui/states.js";
import { badge, button, card, form, keyLink, table } from "../../ui/widgets.js";
import { preview } from "./value.js";

/** @import { Params } from "../../lib/api.js" */
/**
 * @typedef {{key: Bytes, value: string, what: string, revision: U64, ms: number}} Row
 * @typedef {{rows: Row[], since?: U64, until: U64, revision: U64}} KeyHistory
 * @typedef {{rows: Row[], lastId?: string, live: boolean, paused: boolean, gap: boolean}} Tail
 */

const ROWS = 100;
/** A busy tail would otherwise replace all rows in every frame. */
const REDRAW_MS = 200;
/** The start of the history differs between shards, and advances meanwhile. */
const ATTEMPTS = 5;
/** The earliest log time that a watch accepts. Zero would start it now. */
const EARLIEST = String(2 ** 48);
/** @type {Record<string, string | undefined>} */
const CAUSES = { ttl: "expired", lease: "lease ended" };

/** @param {Row[]} rows Newest first. @param {Change[]} changes @param {number} [valueBytes] */
const extended = (rows, changes, valueBytes) => changes.slice(-ROWS).reverse().map((change) => ({
  key: fromListed(change, "key"),
  value: preview(fromListed(change, "value"), valueBytes),
  what: CAUSES[change.cause] ?? change.type,
  revision: change.revision,
  ms: logMillis(change.time),
})).concat(rows).slice(0, ROWS);

/** @param {Row[]} rows @param {string} [keyspace] With it, the keys are shown. */
const changeTable = (rows, keyspace) => table(rows, (row) => `${row.revision} ${row.key}`, {
  Time: (row) => h("time", { title: day(row.ms) }, clock(row.ms)),
  Change: (row) => badge(row.what === "put" ? "info" : "bad", row.what),
  ...keyspace && { Key: (/** @type {Row} */ row) => keyLink(keyspace, row.key) },
  "#Revision": (row) => row.revision,
  Value: (row) => h("div.key.excerpt", {}, row.value),
});

/** @param {string} keyspace */
const notRecording = (keyspace) => empty("events", "This keyspace keeps no history",
  `To record changes from now on, run \`kvctl keyspace alter ${keyspace} --retention 10m\`.`);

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
      for await (const { changes } of watch({ ...target, after, until }, signal)) {
        rows = extended(rows, changes, 4096);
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

/** @param {string} keyspace @param {Bytes} key @param {U64} revision The current one. */
export function keyHistory(keyspace, key, revision) {
  const state = query(`history ${keyspace} ${key}`,
    (signal, /** @type {KeyHistory | undefined} */ known) =>
      loadHistory({ keyspace, key }, revision, signal, known));
  if (state.error?.reason === "REASON_NOT_RECORDING") return notRecording(keyspace);
  return loaded(state, ({ rows, since }) => {
    const start = since
      ? `The history starts on ${day(logMillis(since))} at ${clock(logMillis(since))}.` : "";
    const extent = rows.length === ROWS ? `These are the last ${ROWS} changes.` : start;
    return rows.length
      ? [changeTable(rows), extent && h("p.padded.muted", {}, extent)]
      : empty("events", "No recorded changes", start);
  });
}

/** Ends in a hidden tab, because all tabs share the browser's six connections to the node.
 * @param {Tail} tail @param {Params} params @param {AbortSignal} signal */
async function follow(tail, params, signal) {
  let timer = 0;
  try {
    for await (const { id, changes } of watch(params, signal, tail.lastId)) {
      Object.assign(tail, { rows: extended(tail.rows, changes), live: true });
      tail.lastId = id ?? tail.lastId;
      timer ||= setTimeout(() => {
        timer = 0;
        redraw();
      }, REDRAW_MS);
      if (document.hidden) return;
    }
  } catch (error) {
    if (asFailure(error).reason !== "REASON_COMPACTED") throw error;
    Object.assign(tail, { lastId: undefined, gap: true });
  } finally {
    tail.live = false;
  }
}

/** @param {string} keyspace */
export function tailCard(keyspace) {
  const prefix = fromEscaped(param("prefix"));
  const range = prefix ? { prefix } : grantedRanges("RIGHT_WATCH", keyspace)[0] ?? { prefix };
  const id = `${keyspace} ${prefix}`;
  /** @type {Tail} */
  const tail = keep(`tail ${id}`, () => ({ rows: [], live: false, paused: false, gap: false }));
  const stream = tail.paused
    ? undefined : query(`follow ${id}`, (signal) => follow(tail, { keyspace, ...range }, signal));
  const error = tail.live ? undefined : stream?.error;
  const body = () => {
    if (error?.reason === "REASON_NOT_RECORDING") return notRecording(keyspace);
    if (error && (error.status === 403 || !tail.rows.length)) return failure(error);
    if (tail.rows.length) return h("div.tail", {}, changeTable(tail.rows, keyspace));
    if (!tail.live && !tail.paused) return loading();
    return empty("activity", "Waiting for changes", `The last ${ROWS} appear here as they commit.`);
  };
  return card("Live tail", [
    tail.live ? badge("good", "live") : badge("", tail.paused ? "paused" : "not connected"),
    form("", (field) => go({ prefix: field("prefix") }), h("input", {
      name: "prefix", placeholder: "Prefix", "aria-label": "Prefix", autocomplete: "off",
      value: toEscaped(range.prefix),
    })),
    button(tail.paused ? "Resume" : "Pause", () => { tail.paused = !tail.paused; }),
  ], tail.gap && notice("warn", "Changes are missing", "The pause outlasted the history."), body());
}

// Creates, edits and deletes a key, always on the condition that it is as the user saw it.

import { now, rpc } from "../../lib/api.js";
import { fromEscaped, fromHex, fromText, toEscaped, toHex, toText } from "../../lib/bytes.js";
import { h, withValue } from "../../lib/dom.js";
import { action, keep } from "../../lib/store.js";
import { notice } from "../../ui/states.js";
import { button, form, muted } from "../../ui/widgets.js";
import { readKey } from "./reads.js";
import { preview } from "./value.js";

/** @import { ApiError } from "../../lib/api.js" */
/** @typedef {(written?: Bytes) => void} Close Gets the key if it was changed. */

/**
 * Each function returns nothing if it would lose bytes.
 * @type {Record<string, {show(bytes: Bytes): string | undefined,
 *   parse(text: string): Bytes | undefined}>}
 */
const ENCODINGS = {
  // A text area turns CR into LF, and hides control characters and a byte order mark.
  Text: {
    show: (bytes) => /[\0-\x08\x0b-\x1f]|\xef\xbb\xbf/.test(bytes) ? undefined : toText(bytes),
    parse: fromText,
  },
  Escaped: { show: (bytes) => toEscaped(bytes, "\n\t"), parse: fromEscaped },
  Hex: { show: (bytes) => toHex(bytes, " ").trim(), parse: fromHex },
};
const BAD_HEX = "Hex needs two digits for each byte.";

/** @param {ApiError} error */
function writeFailure({ outcome, status, message }) {
  if (outcome === "OUTCOME_APPLIED") return notice("warn", "Applied, with a problem", message);
  if (outcome?.endsWith("NOT_APPLIED") || (!outcome && status >= 400 && status < 500)) {
    return notice("bad", "Not applied", message);
  }
  return notice("warn", "Outcome unknown", message, h("p", {},
    "The write may still take effect. Repeating it is safe, because it is conditional."));
}

/** The fields without which a write would make the key permanent. @param {StoredKey} [stored] */
function lifetime(stored) {
  if (stored && stored.lease_id !== "0") return { lease_id: stored.lease_id };
  if (!stored || stored.expires_at_ms === "0") return undefined;
  return { ttl: `${Math.max(1, (Number(stored.expires_at_ms) - now()) / 1000).toFixed(3)}s` };
}

/** @param {StoredKey} current */
const conflictNotice = ({ found, revision, value }) =>
  notice("warn", "Not saved: the key has changed",
    found ? `It is now at revision ${revision}, with this value:` : "It has been deleted.",
    found && h("pre.value", {}, preview(atob(value), 4096)));

/** @param {StoredKey} [base] */
function newDraft(base) {
  const bytes = atob(base?.value ?? "");
  const encoding = ENCODINGS.Text.show(bytes) !== undefined ? "Text"
    : toText(bytes) === undefined ? "Hex" : "Escaped";
  const text = ENCODINGS[encoding].show(bytes) ?? "";
  return { base, encoding, text, keepLifetime: true, conflict: false, problem: "" };
}

/** @param {ReturnType<typeof newDraft>} draft @param {string} encoding */
function recode(draft, encoding) {
  const bytes = ENCODINGS[draft.encoding].parse(draft.text);
  const text = bytes === undefined ? undefined : ENCODINGS[encoding].show(bytes);
  if (text !== undefined) Object.assign(draft, { encoding, text, problem: "" });
  else draft.problem = bytes === undefined ? BAD_HEX : "Plain text cannot hold these bytes.";
}

/**
 * @param {string} keyspace
 * @param {Bytes} key For a new key, the suggested start of its name.
 * @param {StoredKey | undefined} stored Absent for a new key.
 * @param {Close} close
 */
export function editor(keyspace, key, stored, close) {
  const id = `${keyspace} ${Boolean(stored)} ${key}`;
  const draft = keep(`draft ${id}`, () => newDraft(stored));
  const write = action(`save ${id}`);
  const save = async (/** @type {Bytes} */ target) => {
    const value = ENCODINGS[draft.encoding].parse(draft.text);
    draft.problem = value === undefined ? BAD_HEX : "";
    if (value === undefined) return;
    const { applied } = await rpc("Kv/CompareAndSet", {
      keyspace, key: btoa(target), value: btoa(value),
      expect: { revision: draft.base?.revision ?? "0" },
      ...draft.keepLifetime && lifetime(draft.base),
    });
    if (applied) close(target);
    else if (!stored) draft.problem = "This key already exists.";
    else {
      await readKey(keyspace, key).then(
        (base) => Object.assign(draft, { base, conflict: true }),
        () => { draft.problem = "The key has changed, and its new value cannot be read."; });
    }
  };
  const kept = lifetime(draft.base);
  return form("stack padded",
    (field) => write.run(() => save(stored ? key : fromEscaped(field("key")))),
    write.error && writeFailure(write.error),
    draft.problem && notice("bad", "Nothing was changed", draft.problem),
    draft.conflict && draft.base && conflictNotice(draft.base),
    !stored && h("label", {}, "Key", h("input.key", {
      name: "key", value: toEscaped(key), required: true, autofocus: true, autocomplete: "off",
    })),
    h("div.row", {},
      h("div.tabs", {}, Object.keys(ENCODINGS).map((name) => h("button", {
        type: "button", "aria-current": name === draft.encoding, onclick: () => recode(draft, name),
      }, name))),
      draft.encoding === "Escaped" && muted("\\xNN is a byte, and \\\\ a backslash.")),
    h("textarea", {
      "aria-label": "Value", rows: 10, spellcheck: "false", autofocus: Boolean(stored),
      value: draft.text, oninput: withValue((text) => { draft.text = text; }),
    }),
    kept && h("label.row", {}, h("input", {
      type: "checkbox", checked: draft.keepLifetime,
      onchange() { draft.keepLifetime = !draft.keepLifetime; },
    }), kept.ttl ? "Keep its time of expiry" : `Keep its lease ${kept.lease_id}`),
    h("div.row", {},
      h("button.button.primary", { "aria-busy": write.busy },
        draft.conflict ? "Overwrite" : "Save"),
      button("Cancel", close),
      muted(draft.base?.found
        ? `Only if the key is still at revision ${draft.base.revision}.`
        : "Only if the key does not exist.")));
}

/** @param {string} keyspace @param {Bytes} key @param {StoredKey} stored @param {Close} close */
export function deletion(keyspace, key, { revision }, close) {
  const state = keep(`deletion ${keyspace} ${key}`, () => ({ conflict: false }));
  const write = action(`delete ${keyspace} ${key}`);
  const remove = () => write.run(async () => {
    const message = { keyspace, key: btoa(key), condition: { revision } };
    if ((await rpc("Kv/Delete", message)).applied) close(key);
    else state.conflict = true;
  });
  const choices = h("div.row", {},
    !state.conflict && button("Delete key", remove, { class: "danger", "aria-busy": write.busy }),
    button("Cancel", close, { autofocus: true }));
  return [
    write.error && writeFailure(write.error),
    state.conflict
      ? notice("warn", "Not deleted: the key has changed", "Check its new value first.", choices)
      : notice("bad", "Delete this key?", `Only if it is still at revision ${revision}.`, choices),
  ];
}

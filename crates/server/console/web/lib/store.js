// State and requests that live as long as the view asks for them. Whatever leaves the screen is
// cancelled and forgotten, so that pages need no cleanup.

import { asFailure } from "./api.js";
import { patch } from "./dom.js";

/** @import { ApiError } from "./api.js" */
/** @import { View } from "./dom.js" */
/**
 * @template T
 * @typedef {{data?: T, error?: ApiError, at: number, refresh: () => void}} Query
 *   `data` is the last result, which arrived at the time `at`.
 */

const POLL_MS = 2000;
/** @type {Map<string, {value: unknown, life: AbortController, used: boolean}>} */
const kept = new Map();
/** @type {Map<string, {data: unknown, at: number}>} */
const remembered = new Map();
let draw = () => {};
let frame = 0;

export function redraw() {
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    draw();
  });
}

/** @param {Element} root @param {() => View} view */
export function mount(root, view) {
  const mounted = new Map();
  draw = () => {
    patch(root, mounted, view());
    for (const [id, entry] of kept) {
      if (!entry.used) {
        entry.life.abort();
        kept.delete(id);
      }
      entry.used = false;
    }
  };
  for (const type of ["click", "input", "change", "submit", "keydown", "hashchange"]) {
    addEventListener(type, redraw);
  }
  // Ages advance even while nothing responds.
  setInterval(redraw, 1000);
  redraw();
}

/** Drops everything that was loaded, because the user or the rights have changed. */
export function forget() {
  for (const { life } of kept.values()) life.abort();
  kept.clear();
  remembered.clear();
  redraw();
}

/** @template T @param {string} id @param {(signal: AbortSignal) => T} create @returns {T} */
export function keep(id, create) {
  let entry = kept.get(id);
  if (!entry) {
    const life = new AbortController();
    entry = { value: create(life.signal), life, used: true };
    kept.set(id, entry);
  }
  entry.used = true;
  return /** @type {T} */ (entry.value);
}

/** @param {number} ms */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export async function untilVisible() {
  while (document.hidden) {
    await new Promise((done) => addEventListener("visibilitychange", done, { once: true }));
  }
}

/**
 * Polls while the tab is visible, one request at a time.
 * @template T
 * @param {string} id
 * @param {(signal: AbortSignal, previous?: T) => Promise<T>} load
 * @param {{every?: number, final?: (data: T) => boolean, remember?: boolean}} options A `final`
 *   result is reloaded only by `refresh`. With `remember`, a failure shows an earlier visit's.
 * @returns {Query<T>}
 */
export function query(id, load, { every = POLL_MS, final, remember } = {}) {
  const latest = keep(`loader ${id}`, () => ({ load }));
  latest.load = load;
  return keep(id, (signal) => {
    /** @type {Query<T>} */
    const state = { at: 0, refresh() {} };
    const poll = async () => {
      while (!signal.aborted) {
        const asked = new Promise((resolve) => { state.refresh = () => resolve(null); });
        let done;
        try {
          const result = { data: await latest.load(signal, state.data), at: Date.now() };
          Object.assign(state, result, { error: undefined });
          if (remember && !signal.aborted) remembered.set(id, result);
          done = final?.(result.data);
        } catch (error) {
          if (signal.aborted) return;
          state.error = asFailure(error);
          // Repeating a denied request would only fill the audit log.
          done = state.error.status === 401 || state.error.status === 403;
          if (done || state.error.reason === "REASON_AUTH_UNCONFIRMED") state.data = undefined;
          else Object.assign(state, remembered.get(id));
        }
        redraw();
        await (done ? asked : Promise.race([asked, sleep(every)]));
        await untilVisible();
      }
    };
    poll();
    return state;
  });
}

/** Tracks a request that the user starts, and ignores repeats meanwhile. @param {string} id */
export function action(id) {
  return keep(id, () => ({
    busy: false,
    /** @type {ApiError | undefined} */
    error: undefined,
    /** @param {() => Promise<unknown>} work */
    async run(work) {
      if (this.busy) return;
      this.busy = true;
      this.error = undefined;
      await work().catch((error) => { this.error = asFailure(error); });
      this.busy = false;
      redraw();
    },
  }));
}

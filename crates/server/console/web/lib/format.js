// Numbers, times and names for people.

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const time = new Intl.DateTimeFormat("en", { timeStyle: "medium", hourCycle: "h23" });
const date = new Intl.DateTimeFormat("en", { dateStyle: "medium" });

/** @param {U64 | number | bigint} value */
export const count = (value) => whole.format(BigInt(value));

/** @param {number} value */
export const compact = (value) => short.format(Math.round(value * 10) / 10);

/** @param {U64 | number} value @param {string} noun */
export const plural = (value, noun) => `${count(value)} ${noun}${Number(value) === 1 ? "" : "s"}`;

/** @param {U64 | number} bytes */
export function size(bytes) {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, Number(bytes))) / 10));
  const value = Number(bytes) / 1024 ** power;
  const unit = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power];
  return `${Number(value.toFixed(value < 100 ? 1 : 0))} ${unit}`;
}

/** @param {Duration | undefined} duration */
export const millis = (duration) => parseFloat(duration ?? "0") * 1000;

/** The Unix milliseconds of a log time. @param {U64} logTime */
export const logMillis = (logTime) => Number(BigInt(logTime) >> 16n);

/** @param {number} ms */
export function span(ms) {
  /** @type {[number, string, number][]} From this time on, this unit of that length. */
  const units = [[1728e5, "d", 864e5], [72e5, "h", 36e5], [12e4, "min", 6e4], [1e3, "s", 1e3]];
  const [, unit, length] = units.find(([from]) => ms >= from) ?? [0, "ms", 1];
  const value = Math.max(0, ms) / length;
  return `${value < 10 ? Number(value.toPrecision(2)) : Math.round(value)} ${unit}`;
}

/** A span in whole seconds, which does not flicker as it grows. @param {number} ms */
export const age = (ms) => span(Math.max(1, Math.round(ms / 1000)) * 1000);

/** @param {U64 | number} ms */
export const clock = (ms) => time.format(Number(ms));

/** @param {U64 | number} ms */
export const day = (ms) => date.format(Number(ms));

/** @param {string} text */
export const capital = (text) => text.replace(/^(?!n\d)./, (first) => first.toUpperCase());

/** Turns `REPLICA_ROLE_LEADER` into `leader`. @param {string} name @param {string} prefix */
export const enumName = (name, prefix) =>
  name.replace(`${prefix}_`, "").toLowerCase().replaceAll("_", " ");

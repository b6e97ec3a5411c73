// URLs of the form `#/page?name=value`.

/** @typedef {Record<string, string | undefined>} Params Empty ones are omitted. */

export const currentPage = () => location.hash.slice(2).split("?")[0];

const params = () => new URLSearchParams(location.hash.replace(/^[^?]*/, ""));

/** @param {string} name */
export const param = (name) => params().get(name) ?? "";

/** @param {string} page @param {Params} values */
export function href(page, values = {}) {
  const pairs = Object.entries(values).flatMap(([name, value]) => value ? [[name, value]] : []);
  const search = String(new URLSearchParams(pairs)).replaceAll("%2F", "/");
  return `#/${page}${search && "?"}${search}`;
}

/** The current URL with some parameters changed. @param {Params} changes */
export const here = (changes) =>
  href(currentPage(), { ...Object.fromEntries(params()), ...changes });

/** @param {Params} changes */
export const go = (changes) => location.assign(here(changes));

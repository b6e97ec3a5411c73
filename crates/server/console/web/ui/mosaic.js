// A grid of thousands of cells, drawn as one path per colour.

import { h } from "../lib/dom.js";
import { keep, redraw } from "../lib/store.js";

/**
 * @param {string} label @param {string[]} cells The class of each cell. @param {number} columns
 * @param {(index: number) => {text: string, url: string}} describe
 */
export function mosaic(label, cells, columns, describe) {
  const pointer = keep(`mosaic ${label}`, () => ({ index: -1 }));
  /** @type {Record<string, string>} */
  const paths = {};
  cells.forEach((name, index) => {
    paths[name] ??= "";
    paths[name] += `M${index % columns} ${Math.floor(index / columns)}h.85v.85h-.85z`;
  });
  const pointed = () => pointer.index in cells ? describe(pointer.index) : undefined;
  const track = (/** @type {PointerEvent} */ event) => {
    const box = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
    const [x, y] = [event.clientX - box.left, event.clientY - box.top]
      .map((pixels) => Math.floor(pixels / box.width * columns));
    pointer.index = y * columns + x;
    redraw();
  };
  return h("figure.mosaic", { class: cells.length === columns ** 2 && "square" },
    h("figcaption.muted", {}, pointed()?.text ?? "Point at a cell for details."),
    h("svg", {
      viewBox: `0 0 ${columns} ${Math.ceil(cells.length / columns)}`,
      role: "img", "aria-label": label, onpointermove: track, onpointerdown: track,
      onclick: () => location.assign(pointed()?.url ?? location.hash),
    }, Object.entries(paths).map(([name, d]) => h("path", { class: name, d }))));
}

const tip = document.getElementById("tip");
const time = document.getElementById("time");

// The tooltip of the element under the pointer, or selected with the arrow keys.
function show(element, x, y) {
  tip.style.visibility = element ? "visible" : "hidden";
  if (!element) return;
  tip.textContent = element.dataset.w;
  const { offsetWidth: width, offsetHeight: height } = tip;
  tip.style.left = Math.max(4, Math.min(x + 12, innerWidth - width - 4)) + "px";
  tip.style.top = (y + 16 + height < innerHeight ? y + 16 : y - height - 8) + "px";
}
for (const type of ["pointermove", "pointerdown"]) {
  document.addEventListener(type, event => {
    show(event.target.closest("[data-w]"), event.clientX, event.clientY);
  });
}
document.addEventListener("keydown", event => {
  const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  const chart = event.target.closest("svg[tabindex]");
  if (event.key === "Escape") show(null);
  if (!step || !chart) return;
  event.preventDefault();
  const begin = element => element.x.baseVal.value;
  const all = [...chart.querySelectorAll("rect")].filter(element =>
    begin(element) + element.width.baseVal.value >= from && begin(element) < from + span);
  all.sort((one, other) => begin(one) - begin(other));
  const last = chart.querySelector(".at");
  const next = all[Math.max(0, Math.min(all.indexOf(last) + step, all.length - 1))];
  last?.classList.remove("at");
  next?.classList.add("at");
  const box = next?.getBoundingClientRect();
  show(next, box?.left, box?.bottom);
});
document.addEventListener("focusout", () => show(null));

const copy = document.getElementById("copy");
copy?.addEventListener("click", () => {
  getSelection().selectAllChildren(document.getElementById("command"));
  // Unlike the clipboard API, it also works on a page that came over plain HTTP.
  copy.textContent = document.execCommand("copy") ? "Copied" : "Press Ctrl+C";
});

// All charts show the same part of the run, in their coordinates.
const { width, length, unit } = time?.dataset ?? {};
let from = 0, span = Number(width);
function look(begin, wide) {
  span = Math.min(width, Math.max(wide, width / 10000));
  from = Math.max(0, Math.min(begin, width - span));
  time.style.setProperty("--from", from);
  time.style.setProperty("--span", span);
  for (const chart of time.querySelectorAll("svg.t")) {
    chart.viewBox.baseVal.x = from;
    chart.viewBox.baseVal.width = span;
  }
  // The same as `Axis::ticks`.
  const scale = length / width, least = span * scale / 7;
  const power = 10 ** Math.floor(Math.log10(least));
  const step = [1, 2, 5, 10].map(n => n * power).find(n => n >= least);
  const digits = Math.max(0, Math.ceil(-Math.log10(step)));
  const ticks = [];
  for (let n = Math.ceil(from * scale / step); n * step <= (from + span) * scale; n++) {
    const tick = document.createElement("i");
    tick.style.setProperty("--a", n * step / scale);
    tick.dataset.t = (n * step).toFixed(digits) + " " + unit;
    ticks.push(tick);
  }
  time.querySelector(".ticks").replaceChildren(...ticks);
}
document.addEventListener("click", ({ target }) => {
  const { zoom, move, from: begin, to } = target.dataset;
  if (zoom) look(from + span * (1 - zoom) / 2, span * zoom);
  if (move) look(from + span * move, span);
  if (begin) {
    const wide = Math.max(to - begin, width / 10000);
    look(begin - wide, wide * 3);
    time.scrollIntoView({ block: "start" });
  }
});

// Dragging over a time range zooms to it.
time?.addEventListener("pointerdown", event => {
  const back = time.querySelector(".back"), box = back.getBoundingClientRect();
  const at = x => from + span * Math.max(0, Math.min((x - box.left) / box.width, 1));
  if (event.button || event.clientX < box.left) return;
  const begin = at(event.clientX);
  let range = [begin, begin];
  const part = document.createElement("div");
  part.id = "part";
  back.append(part);
  const draw = ({ clientX }) => {
    range = [begin, at(clientX)].sort((one, other) => one - other);
    part.style.setProperty("--a", range[0]);
    part.style.width = (range[1] - range[0]) / span * 100 + "%";
  };
  const end = ({ type }) => {
    part.remove();
    removeEventListener("pointermove", draw);
    removeEventListener("pointerup", end);
    removeEventListener("pointercancel", end);
    if (type === "pointerup" && range[1] - range[0] > span / 100) {
      look(range[0], range[1] - range[0]);
    }
  };
  addEventListener("pointermove", draw);
  addEventListener("pointerup", end);
  addEventListener("pointercancel", end);
});

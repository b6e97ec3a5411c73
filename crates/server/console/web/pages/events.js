// The timeline of the cluster.

import { rpc } from "../lib/api.js";
import { h, withValue } from "../lib/dom.js";
import { capital, clock, day } from "../lib/format.js";
import { here, param } from "../lib/route.js";
import { query } from "../lib/store.js";
import { empty, loaded, silentNodes } from "../ui/states.js";
import { badge, card, nodeLink, paged, prose, shardLink, tabs } from "../ui/widgets.js";

/** @type {Record<string, {label: string, tone: string, group: string} | undefined>} */
const KINDS = {
  EVENT_KIND_MAP: { label: "map", tone: "", group: "map" },
  EVENT_KIND_START: { label: "start", tone: "teal", group: "starts" },
  EVENT_KIND_LINK_LOST: { label: "link lost", tone: "warn", group: "links" },
  EVENT_KIND_LINK_RESTORED: { label: "link restored", tone: "good", group: "links" },
  EVENT_KIND_ELECTION: { label: "election", tone: "info", group: "elections" },
  EVENT_KIND_NO_LEADER: { label: "no leader", tone: "bad", group: "elections" },
};

/** @param {ClusterEvent} event */
function entry({ clock_ms, kind, description, node_id, shards }) {
  const { label = "other", tone = "" } = KINDS[kind] ?? {};
  return h("li", { key: `${clock_ms} ${description}` },
    h("time", {}, clock(clock_ms)), h("i.dot", { class: tone }),
    h("span.kind", {}, badge(tone, label)), h("p", {}, prose(capital(description))),
    h("span.row", {}, shards.length === 1 && shardLink(shards[0]), nodeLink(node_id)));
}

export function eventsPage() {
  const state = query("events", (signal) => rpc("Monitor/ListEvents", {}, { signal }),
    { remember: true });
  const [group, search] = [param("kind"), param("search")];
  const matching = state.data?.events.filter(({ kind, description }) =>
    (!group || KINDS[kind]?.group === group) &&
    description.toLowerCase().includes(search.toLowerCase()));
  const { rows, pager } = paged(matching?.reverse() ?? [], 100);
  const days = [...new Set(rows.map((event) => day(event.clock_ms)))];
  return [
    h("div.row", {},
      tabs("kind",
        { "": "All", elections: "Elections", links: "Links", starts: "Starts", map: "Map" }),
      h("input", {
        type: "search", placeholder: "Filter events", "aria-label": "Filter events",
        "aria-keyshortcuts": "/", value: search,
        oninput: withValue((text) => location.replace(here({ search: text, page: "" }))),
      }), pager),
    loaded(state, ({ silent_node_ids }) => [
      silentNodes(silent_node_ids),
      !rows.length && empty("events", "No events", "None match the filter."),
      days.map((name) => card(name, null,
        h("ol.timeline", {}, rows.filter((event) => day(event.clock_ms) === name).map(entry)))),
    ]),
  ];
}

// Describes elements, and patches the document to match. Elements that stay are never replaced, so
// a refresh keeps focus, selection and scroll positions. Strings only ever become text nodes.

/**
 * @typedef {Record<string, unknown>} Props Attributes, `on...` handlers, `css`, `value`, `checked`,
 *   and a `key` that identifies the element among its siblings.
 * @typedef {{tag: string, props: Props, children: View[]}} Tag
 * @typedef {Tag | string | number | false | null | undefined | Views} View
 * @typedef {{[index: number]: View, length: number}} Views
 * @typedef {{node: Element | Text, props: Props, children: Map<string, Mounted>}} Mounted
 */

const SVG = "http://www.w3.org/2000/svg";

/**
 * @param {string} selector A tag with classes, such as `div.card`.
 * @param {Props} props
 * @param {View[]} children
 * @returns {Tag}
 */
export function h(selector, props = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  if (props.class) classes.push(String(props.class));
  return { tag, props: { ...props, class: classes.join(" ") || undefined }, children };
}

/**
 * Names each child by its key or its position. Absent children keep their positions.
 * @param {View} view @param {string} path @param {Map<string, Tag | string>} into
 */
function flatten(view, path, into) {
  if (Array.isArray(view)) {
    view.forEach((child, index) => flatten(child, `${path}.${index}`, into));
  } else if (view && typeof view === "object" && "tag" in view) {
    const name = `${view.tag} ${view.props.key ?? path}`;
    into.set(into.has(name) ? name + path : name, view);
  } else if (view || view === 0) {
    into.set(path, String(view));
  }
  return into;
}

/** @param {Element} element @param {Props} before @param {Props} after */
function setProps(element, before, after) {
  for (const name of Object.keys({ ...before, ...after })) {
    const value = after[name];
    if (name === "key" || value === before[name]) continue;
    if (name === "css") {
      // The content security policy forbids style attributes, but not the CSSOM.
      Object.assign(/** @type {HTMLElement} */ (element).style, value);
    } else if (name.startsWith("on") || name === "value" || name === "checked") {
      if (Reflect.get(element, name) !== value) Reflect.set(element, name, value ?? null);
    } else if (value === undefined || (value === false && !name.startsWith("aria-"))) {
      element.removeAttribute(name);
    } else {
      element.setAttribute(name, String(value));
    }
  }
}

/** @param {Element} parent @param {Tag | string} child @returns {Mounted} */
function create(parent, child) {
  const node = typeof child === "string"
    ? new Text()
    : document.createElementNS(child.tag === "svg" ? SVG : parent.namespaceURI, child.tag);
  if (typeof child !== "string" && child.props.autofocus && node instanceof HTMLElement) {
    queueMicrotask(() => node.focus());
  }
  return { node, props: {}, children: new Map() };
}

/** @param {Element} parent @param {Map<string, Mounted>} mounted @param {View} view */
export function patch(parent, mounted, view) {
  const wanted = flatten(view, "", new Map());
  for (const [name, { node }] of mounted) {
    if (wanted.has(name)) continue;
    node.remove();
    mounted.delete(name);
  }
  let next = parent.firstChild;
  for (const [name, child] of wanted) {
    const entry = mounted.get(name) ?? create(parent, child);
    const { node } = entry;
    mounted.set(name, entry);
    if (typeof child === "string") {
      if (node.nodeValue !== child) node.nodeValue = child;
    } else if (node instanceof Element) {
      patch(node, entry.children, child.children);
      setProps(node, entry.props, child.props);
      entry.props = child.props;
    }
    // Moving an element would blur it, so its siblings move instead.
    if (node === next || node.contains(document.activeElement)) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** Returns a handler that passes on the value of a field. @param {(value: string) => void} use */
export const withValue = (use) => (/** @type {Event} */ event) =>
  use(/** @type {HTMLInputElement} */ (event.target).value);

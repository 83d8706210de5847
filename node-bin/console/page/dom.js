// Helpers for building and updating DOM elements. Strings always become text nodes, never markup.

/** @typedef {Node | string | null | undefined | false} Child */
/** @typedef {Record<string, string | number>} Attributes */

/** @param {Element} element @param {Attributes} attributes @param {Child[]} children */
function filled(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  for (const child of children) if (child) element.append(child);
  return element;
}

/** Creates an HTML element. @param {string} tag @param {Attributes} attributes @param {Child[]} children */
export const html = (tag, attributes = {}, ...children) => filled(document.createElement(tag), attributes, children);

/** Creates an SVG element. @param {string} tag @param {Attributes} attributes @param {Child[]} children */
export const svg = (tag, attributes = {}, ...children) =>
  filled(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** A button that opens the dialog. @param {string} key @param {string} style @param {Child[]} children */
export const opener = (key, style, ...children) =>
  html("button", { type: "button", class: style, "data-opens": key, "aria-haspopup": "dialog" }, ...children);

/**
 * A member's legend key: a letter that stands in for its name where space is short, above a sample of its chart line.
 * Lines differ in dash pattern as well as colour.
 * @param {number} position
 */
export const key = (position) =>
  html("span", { class: "key", "aria-hidden": "true" }, String.fromCharCode(65 + (position % 26)),
    svg("svg", { viewBox: "0 0 18 4" }, svg("path", { class: line(position), d: "M0 2H18" })));

/** A member's legend key followed by its name. @param {number} position @param {Child} name */
export const label = (position, name) => html("span", { class: "label" }, key(position), html("bdi", {}, name));

/** @param {number} position */
export const line = (position) => `line m${position % 7}`;

/** @param {Node} node */
const keyOf = (node) => (node instanceof Element ? node.getAttribute("data-key") : null);

/**
 * Updates `parent` to have these children. Existing nodes are reused, which preserves focus, selection and open details.
 * A child with a `data-key` attribute reuses only the node with the same key, wherever that is.
 * @param {Element} parent @param {Node[]} children
 */
export function update(parent, children) {
  const keys = new Set(children.map(keyOf));
  // Remove these first, because moving the remaining nodes into their place would take away the focus.
  for (const node of [...parent.childNodes]) if (keyOf(node) && !keys.has(keyOf(node))) node.remove();
  children.forEach((wanted, at) => {
    const next = parent.childNodes[at];
    if (next && keyOf(next) !== keyOf(wanted)) {
      const moved = keyOf(wanted) && [...parent.childNodes].slice(at).find((node) => keyOf(node) === keyOf(wanted));
      next.before(moved || wanted);
      if (!moved) return;
    }
    const present = parent.childNodes[at];
    if (!present) parent.append(wanted);
    else if (present.nodeName !== wanted.nodeName) present.replaceWith(wanted);
    else if (present instanceof Element && wanted instanceof Element) updateElement(present, wanted);
    else if (present.nodeValue !== wanted.nodeValue) present.nodeValue = wanted.nodeValue;
  });
  while (parent.childNodes.length > children.length) parent.lastChild?.remove();
}

/** @param {Element} present @param {Element} wanted */
function updateElement(present, wanted) {
  for (const name of present.getAttributeNames()) {
    if (name !== "open" && !wanted.hasAttribute(name)) present.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (present.getAttribute(name) !== value) present.setAttribute(name, value);
  }
  update(present, [...wanted.childNodes]);
}

// Builds and updates elements. Strings only ever become text nodes or attribute values.

export const byId = (id) => document.getElementById(id);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined) setAttribute(element, name, value);
  }
  element.append(...present(children));
  return element;
}

// The Content-Security-Policy forbids the style attribute, but not the style object.
function setAttribute(element, name, value) {
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

// Children may be nested in arrays, and `condition && child` may leave one out.
const present = (children) => children.flat(Infinity).filter(Boolean);

export const html = (tag, attributes, ...children) =>
  fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

// Gives `parent` these children. Existing nodes are changed in place, so that focus, selected text
// and a screen reader's position survive each update. If the focused child goes, `parent` gets the
// focus.
export function render(parent, ...children) {
  const focused = document.activeElement;
  updateChildren(parent, children);
  if (!focused.isConnected) {
    if (!parent.hasAttribute("tabindex")) parent.tabIndex = -1;
    parent.focus({ preventScroll: true });
  }
}

function updateChildren(parent, children) {
  const wanted = present(children);
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
  wanted.forEach((child, index) => {
    const node = child instanceof Node ? child : document.createTextNode(child);
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (!old.isEqualNode(node)) update(old, node);
  });
}

function update(old, node) {
  if (old instanceof Text) {
    old.data = node.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) !== value) setAttribute(old, name, value);
  }
  updateChildren(old, [...node.childNodes]);
}

// A button for `onChoice`. With `pressed` it is a toggle.
export const choice = (value, pressed, ...children) =>
  html("button", { type: "button", value, "aria-pressed": pressed }, children);

// Calls `handle` with the value of each button that is pressed inside `parent`.
export function onChoice(parent, handle) {
  parent.addEventListener("click", (event) => {
    const button = event.target.closest("button");
    if (button) handle(button.value);
  });
}

export const empty = (title, text) =>
  html("p", { class: "empty" }, html("strong", {}, title), text);

// A horizontal bar of [class, fraction] segments. The same figures must stand beside it as text.
export const meter = (...segments) =>
  html("div", { class: "meter", "aria-hidden": true },
    segments.map(([kind, part]) => html("span", { class: kind, style: `width: ${100 * part}%` })));

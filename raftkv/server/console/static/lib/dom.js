/** Builds DOM nodes. A string always becomes a text node, so data can never become markup. */

/** @typedef {Node | string | number | null | undefined | false | Child[]} Child */
/**
 * Attributes by name. `onclick` and the like take a listener, `style` takes an object of CSS properties, and `class`
 * may be an array. Null, undefined and false leave an attribute out.
 * @typedef {Record<string, any>} Attributes
 */

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
const PROPERTIES = new Set(["value", "checked", "selected"]);

/**
 * Create an HTML element, as in `h("td.numeric", { title: "Keys" }, 12)`. The attributes are optional.
 * @param {string} name the tag, followed by any classes
 * @param {...(Attributes | Child)} rest
 * @returns {any}
 */
export function h(name, ...rest) {
  const [tag, ...classes] = name.split(".");
  return build(document.createElement(tag), classes, rest);
}

/** Like `h`, for an SVG element. @type {typeof h} */
export function svg(name, ...rest) {
  const [tag, ...classes] = name.split(".");
  return build(document.createElementNS(SVG_NAMESPACE, tag), classes, rest);
}

/** Replace an element's children. @param {Element} element @param {...Child} children */
export function fill(element, ...children) {
  element.replaceChildren(fragment(children));
}

function fragment(children) {
  const nodes = document.createDocumentFragment();
  for (const child of children.flat(Infinity)) {
    if (child != null && child !== false) nodes.append(child);
  }
  return nodes;
}

function build(element, classes, rest) {
  const attributes = rest[0]?.constructor === Object ? rest.shift() : {};
  element.append(fragment(rest)); // first, because the value of a select refers to its options
  for (const [name, value] of Object.entries(attributes)) {
    if (value == null) continue;
    if (name.startsWith("aria-")) element.setAttribute(name, value);
    else if (value === false) continue;
    else if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "class") classes.push(...[value].flat().filter(Boolean));
    else if (name === "style") Object.entries(value).forEach(([key, item]) => element.style.setProperty(key, item));
    else if (PROPERTIES.has(name)) element[name] = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  if (classes.length) element.setAttribute("class", classes.join(" "));
  return element;
}

// DOM helpers for all widgets. Text from models, tools and users is untrusted, and is never inserted as markup.

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {ab.Attributes} attributes
 * @param {...ab.Child} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function make(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === false) continue;
    if (name === "onclick") node.addEventListener("click", /** @type {EventListener} */ (value));
    else node.setAttribute(name, value === true ? "" : String(value));
  }
  node.append(...children.filter((child) => child !== undefined && child !== ""));
  return node;
}

/** @param {string | undefined} text */
export const bdi = (text) => make("bdi", {}, text);

const INERT_TAGS = new Set(
  `a b bdi blockquote br code dd del details div dl dt em hr i img ins li mark ol p pre s small span strong summary
  table tbody td th thead tr ul wbr annotation math mfrac mi mn mo mover mroot mrow msqrt msub msubsup msup
  mtable mtd mtext mtr munder munderover semantics button rect svg`.split(/\s+/),
);
const INERT_CLASS = /^(ab|agentbook)-[\w-]+$/; // another class, such as mathjax_process, could mean something to the page
/** @type {(names: string, pattern: RegExp) => [string, RegExp][]} */
const allowing = (names, pattern) => names.split(" ").map((name) => [name, pattern]);
const INERT_ATTRIBUTES = new Map([
  ["href", /^(https?:|mailto:)/i],
  ["src", /^data:image\/(png|jpeg|gif|webp);base64,[A-Za-z0-9+/=]*$/],
  ["tabindex", /^(0|-1)$/],
  ["type", /^button$/],
  ["role", /^heading$/],
  ["value", /^\d+$/],
  ["aria-level", /^[1-6]$/],
  ...allowing("aria-current aria-hidden aria-label data-column data-position scope", /^/),
  ...allowing("height rx width x", /^[\d.]+%?$/),
  ...allowing("accent alt colspan display linethickness open start stretchy title", /^/),
]);

// The server has already escaped all text in its HTML. As a second defence, copy only allowed elements and attributes.
/** @param {string} html @returns {(Element | string)[]} */
export function inert(html) {
  const { body } = new DOMParser().parseFromString(html, "text/html");
  return [...body.childNodes].map(inertNode);
}

function inertNode(node) {
  if (node.localName === "style") return "";
  if (!INERT_TAGS.has(node.localName)) return node.textContent;
  const copy = document.createElementNS(node.namespaceURI, node.localName);
  for (const { name, value } of node.attributes) {
    if (INERT_ATTRIBUTES.get(name)?.test(value)) copy.setAttribute(name, value);
  }
  const classes = [...node.classList].filter((name) => INERT_CLASS.test(name));
  if (classes.length > 0) copy.classList.add(...classes);
  if ("href" in copy && copy.href)
    Object.assign(copy, { title: copy.href, target: "_blank", rel: "noopener noreferrer" });
  copy.append(...[...node.childNodes].map(inertNode));
  return copy;
}

/** @param {string} what @param {() => string} text */
export function copyButton(what, text) {
  const onclick = async () => {
    try {
      await navigator.clipboard.writeText(text());
      button.textContent = "Copied";
    } catch {
      button.textContent = "Cannot copy: select the text";
    }
  };
  const button = make("button", { type: "button", class: "ab-copy", "aria-label": `Copy ${what}`, onclick }, "Copy");
  return button;
}

// Like `inert`, with a button on each code block.
/** @param {string} html */
export function copyable(html) {
  const holder = make("div", {}, ...inert(html));
  for (const code of holder.querySelectorAll("pre.ab-listing, .ab-md pre")) {
    const block = make(
      "div",
      { class: "ab-code" },
      copyButton("the code", () => code.textContent),
    );
    code.replaceWith(block);
    block.append(code);
  }
  return /** @type {Element[]} */ ([...holder.childNodes]);
}

// A button for an action that cannot be undone. The first click asks, and a second one acts, unless it is a double click.
/** @param {string} label @param {() => void} act */
export function confirming(label, act) {
  const reset = () => {
    button.textContent = label;
    button.classList.remove("ab-asking");
  };
  const onclick = (event) => {
    if (event.detail > 1) return;
    if (button.classList.toggle("ab-asking")) return void (button.textContent = `${label} permanently?`);
    reset();
    act();
  };
  const button = make("button", { type: "button", class: "ab-cancel", onclick }, label);
  button.addEventListener("blur", reset);
  button.addEventListener("keydown", (event) => event.repeat && event.preventDefault());
  return button;
}

/** @param {number} count @param {string} noun */
export const plural = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

// An elapsed time such as " · 5 s", which updates while it is in the page. It is hidden from screen readers.
/** @param {string} since */
export function counting(since) {
  const node = make("span", { class: "ab-counting", "aria-hidden": "true" });
  const count = () => {
    const seconds = Math.floor((Date.now() - Date.parse(since)) / 1000);
    const minutes = seconds < 60 ? "" : `${Math.floor(seconds / 60)} min `;
    node.textContent = seconds >= 1 ? ` · ${minutes}${seconds % 60} s` : "";
    window.setTimeout(() => node.isConnected && count(), 1000);
  };
  count();
  return node;
}

// A unique prefix for a view's request ids, by which it recognizes its own replies.
let views = 0;
export const viewName = () => `v${(views += 1)}-${Math.random().toString(36).slice(2)}`;

// The element that an event of a view's own markup comes from.
/** @param {Event} event */
export const targetOf = (event) => /** @type {HTMLElement} */ (event.target);

// Whether a key belongs to an input method, as for Japanese, where Enter confirms a word and Escape drops it. Safari ends
// the composition before it reports that key, so only the code 229 tells it apart there.
/** @param {KeyboardEvent} event */
const isComposing = (event) => event.isComposing || event.keyCode === 229;

/** @param {KeyboardEvent} event */
export const isEnter = (event) => event.key === "Enter" && !isComposing(event);

/** @param {KeyboardEvent} event */
export const isEscape = (event) => event.key === "Escape" && !isComposing(event);

// Whether an element takes the keys that the user types.
/** @param {Element | null | undefined} element */
export const isField = (element) => Boolean(element?.matches("textarea, select, input:not([type=range])"));

// The element within `root` that has the focus, also in a shadow root and while the window is in the background.
/** @param {HTMLElement} root */
export function focusedIn(root) {
  const focused = /** @type {HTMLElement} */ (root.getRootNode().activeElement);
  return root.contains(focused) ? focused : undefined;
}

const UNSENT = Symbol.for("agentbook.unsent");

// Unsent text. It is stored on the window, so that all views share it, and it survives when a view's cell is run again.
// The web page stores it as JSON (page_unsent.js), so use strings as keys, and call `set` after each change.
export const unsent = () => (window[UNSENT] ??= new Map());

/** @param {Map<string, unknown>} texts */
export const setUnsent = (texts) => void (window[UNSENT] = texts);

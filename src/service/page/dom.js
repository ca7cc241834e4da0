// Builds and updates elements. Text reaches the page as text nodes only, never as markup.

/**
 * Returns the element of index.html with this id.
 * @template {HTMLElement} [T=HTMLElement]
 * @param {string} id
 * @param {new () => T} [type]
 */
export function byId(id, type) {
  const element = document.getElementById(id);
  if (!(element instanceof (type ?? HTMLElement))) throw new Error(`the page has no #${id}`);
  return /** @type {T} */ (element);
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string} [className]
 * @param {...(Node | string)} children
 */
export function make(tag, className = "", ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

/** @param {string} label @param {(event: MouseEvent) => void} onClick @param {string} [className] */
export function button(label, onClick, className = "") {
  const element = make("button", className, label);
  element.type = "button";
  element.addEventListener("click", onClick);
  return element;
}

/**
 * Leaves an unchanged text alone, so that what the operator has marked stays marked.
 * @param {Element} element @param {string} text
 */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Shows the text, or hides the element without one. @param {HTMLElement} element @param {string} text */
export function showText(element, text) {
  setText(element, text);
  element.hidden = !text;
}

/** @type {WeakMap<Element, string>} */
const builtFrom = new WeakMap();

/**
 * Replaces the children, unless they were built from the same data.
 * @param {Element} element @param {unknown} data @param {() => (Node | string)[]} build
 */
export function rebuild(element, data, build) {
  const text = JSON.stringify(data);
  if (builtFrom.get(element) === text) return;
  builtFrom.set(element, text);
  element.replaceChildren(...build());
}

/**
 * Adds or removes children until there are `count`, and returns them.
 * @param {Element} parent @param {number} count @param {() => HTMLElement} build
 */
export function resize(parent, count, build) {
  while (parent.children.length > count) parent.lastElementChild?.remove();
  while (parent.children.length < count) parent.append(build());
  return /** @type {HTMLElement[]} */ ([...parent.children]);
}

/** Whether the pointer, the focus or a text selection is in it. @param {Element} element */
export function isInUse(element) {
  const selection = getSelection();
  const isMarked = selection?.isCollapsed === false && element.contains(selection.anchorNode);
  // A touch screen keeps :hover where it was last touched.
  const isPointedAt = matchMedia("(hover: hover)").matches && element.matches(":hover");
  return isMarked || isPointedAt || element.matches(":focus-within");
}

/**
 * Writes the rows of a table in place. Cells take the class of their column's heading.
 * @param {HTMLTableElement} table @param {string[][]} rows @param {string} empty what it says without rows
 */
export function fillTable(table, rows, empty) {
  const headings = [...table.rows[0].cells];
  const isEmpty = rows.length === 0;
  const texts = isEmpty ? [[empty]] : rows;
  table.classList.toggle("is-empty", isEmpty);
  resize(table.tBodies[0], texts.length, () => make("tr")).forEach((row, index) => {
    resize(row, texts[index].length, () => make("td")).forEach((cell, column) => {
      cell.className = isEmpty ? "" : headings[column].className;
      setProse(cell, texts[index][column]);
    });
  });
}

/** A list of names and values, without those that have none. @param {[string, string | null | undefined][]} pairs */
export function facts(pairs) {
  const items = pairs.flatMap(([name, value]) => (value ? [make("dt", "", name), make("dd", "", value)] : []));
  return make("dl", "facts", ...items);
}

/** A message of walpost, with what stands in `backticks` as code. @param {string} text */
export function prose(text) {
  return text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? make("code", "", part) : part));
}

/** Like `setText`, for a message of walpost. @param {Element} element @param {string} text */
export function setProse(element, text) {
  rebuild(element, text, () => prose(text));
}

/** Like `showText`, for a message of walpost. @param {HTMLElement} element @param {string} text */
export function showProse(element, text) {
  setProse(element, text);
  element.hidden = !text;
}

/** A command with a button that copies it. @param {string} text */
export function command(text) {
  const code = make("code", "", text);
  const copy = button("Copy", async () => {
    try {
      await navigator.clipboard.writeText(text);
      copy.textContent = "Copied";
    } catch {
      // Browsers have no clipboard for plain HTTP from another machine.
      getSelection()?.selectAllChildren(code);
      copy.textContent = document.execCommand("copy") ? "Copied" : "Selected";
    }
    setTimeout(() => (copy.textContent = "Copy"), 2000);
  });
  return make("span", "command", code, copy);
}

/** @param {HTMLFormElement} form @param {(event: SubmitEvent) => unknown} handle */
export function onSubmit(form, handle) {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    handle(event);
  });
}

/** The value of a parameter in the page's address, or "". @param {string} name */
export function parameter(name) {
  return new URLSearchParams(location.search).get(name) ?? "";
}

/**
 * Writes parameters into the page's address, and removes empty ones.
 * @param {Record<string, string>} values @param {boolean} [isStep] the operator has asked for it, so Back undoes it
 */
export function setParameters(values, isStep = false) {
  const url = new URL(location.href);
  const before = String(url.searchParams);
  for (const [name, value] of Object.entries(values)) {
    if (value) url.searchParams.set(name, value);
    else url.searchParams.delete(name);
  }
  if (isStep && String(url.searchParams) !== before) history.pushState(null, "", url);
  else history.replaceState(null, "", url);
}

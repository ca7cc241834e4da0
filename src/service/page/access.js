// Whether this tab may make changes and see payloads, and the dialog that asks for the token.

import { messageOf, request, token } from "./api.js";
import { byId, onSubmit, prose, setParameters, setText, showProse, showText } from "./dom.js";

/** @typedef {{change: boolean, needs: "token" | "host name" | null}} Access */

const dialog = byId("token", HTMLDialogElement);
const input = byId("token-value", HTMLInputElement);
const unlock = byId("unlock");

/** @type {Access} */
let access = { change: false, needs: "token" };
let hasTokenFile = true;

/** What the operator was about to do when the dialog asked for the token. @type {(() => void) | undefined} */
let afterUnlock;

/** Dispatches "unlock" when `mayChange` has become true. Locking loads the page again. */
export const accessEvents = new EventTarget();

export function mayChange() {
  return access.change;
}

/** What changes need, in short and in full. */
function needs() {
  if (!hasTokenFile) {
    return [
      "Read-only: changes need http.admin_token_file",
      "Changes, keys and payloads need a token, and this process has none. Write one into a file, set " +
        "`http.admin_token_file` to it, and restart walpost. Until then, use `walpost dead-letters`.",
    ];
  }
  if (access.needs === "host name") {
    return [
      "Read-only: changes need another host name",
      `walpost accepts no changes under the name \`${location.hostname}\`. Open the page by its IP address, ` +
        "as `localhost`, or by a name of a private network. For a proxy, see `walpost docs page`.",
    ];
  }
  return [
    "Read-only: changes and keys need the token",
    "Enter the first line of the file `http.admin_token_file`. This tab keeps it until you close or lock it.",
  ];
}

/** Keys and quotes of events are in many parts of the page, and in answers that are on their way. Only a new page has none. */
function lock() {
  token.forget();
  access = { change: false, needs: "token" };
  setParameters({ key: "" });
  // The old page would stay visible for as long as walpost does not answer.
  document.body.hidden = true;
  location.reload();
}

/** @param {Access} next */
function show(next) {
  if (access.change && !next.change) return lock();
  const hasChanged = next.change !== access.change;
  access = next;
  showText(unlock, access.change ? "Lock" : "Unlock");
  setText(byId("access-note"), access.change ? "" : needs()[0]);
  document.body.classList.toggle("may-change", access.change);
  if (hasChanged) accessEvents.dispatchEvent(new Event("unlock"));
}

/** Asks the server, and forgets a token that it no longer accepts. @param {boolean} processHasTokenFile */
export async function refreshAccess(processHasTokenFile) {
  hasTokenFile = processHasTokenFile;
  const bearer = token.get();
  /** @type {Access | null} */
  const answer = await request("access", { bearer }).catch(() => null);
  if (!answer || bearer !== token.get()) return;
  if (!answer.change) token.forget();
  show(answer);
}

/** @param {() => void} [then] runs once the token is accepted */
export function askForToken(then) {
  afterUnlock = then;
  const wouldHelp = hasTokenFile && access.needs === "token";
  byId("token-text").replaceChildren(...prose(needs()[1]));
  byId("token-label").hidden = byId("token-submit").hidden = !wouldHelp;
  showProse(byId("token-error"), "");
  dialog.showModal();
}

onSubmit(/** @type {HTMLFormElement} */ (input.form), async () => {
  const bearer = input.value.trim();
  input.value = "";
  try {
    // A header cannot carry other characters.
    const answer = /^[ -~]+$/.test(bearer) && (await request("access", { bearer }));
    if (!answer?.change) throw new Error("That is not the token. Nothing was stored.");
    token.set(bearer);
    dialog.close();
    show(answer);
    afterUnlock?.();
  } catch (error) {
    showProse(byId("token-error"), messageOf(error));
    input.focus();
  }
});

dialog.addEventListener("close", () => (input.value = ""));

unlock.addEventListener("click", () => (access.change ? lock() : askForToken()));

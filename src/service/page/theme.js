// The switch between light and dark. The page follows the system until it is used.

import { byId } from "./dom.js";

const STORED = "walpost.theme";
const system = matchMedia("(prefers-color-scheme: dark)");
const toggle = byId("theme");

/** @param {() => void} onChange */
export function startTheme(onChange) {
  const ofSystem = () => (system.matches ? "dark" : "light");
  const other = () => (document.documentElement.dataset.theme === "dark" ? "light" : "dark");
  const apply = () => {
    document.documentElement.dataset.theme = localStorage.getItem(STORED) ?? ofSystem();
    toggle.textContent = other() === "dark" ? "Dark" : "Light";
    toggle.ariaLabel = `${toggle.textContent} theme`;
    onChange();
  };
  toggle.addEventListener("click", () => {
    if (other() === ofSystem()) localStorage.removeItem(STORED);
    else localStorage.setItem(STORED, other());
    apply();
  });
  system.addEventListener("change", apply);
  apply();
}

// Reacts to a script that fails to load. It imports nothing, so that it runs when the others cannot.

// Scripts run in their order, and one that has failed reports that in its turn. The event does not bubble.
addEventListener("error", ({ target }) => target instanceof HTMLScriptElement && giveUp(), { capture: true });

function giveUp() {
  const [navigation] = /** @type {PerformanceNavigationTiming[]} */ (performance.getEntriesByType("navigation"));
  // A busy machine may drop a single request, so the page tries once more by itself.
  if (navigation?.type !== "reload") return location.reload();
  document.getElementById("state")?.setAttribute("data-tone", "bad");
  document.getElementById("headline")?.replaceChildren("This page failed to load");
}

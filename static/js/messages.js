// The message browser: rows that expand in place, the Stop button, and filters that apply at once.
(() => {
  "use strict";

  function toggleRow(row) {
    const link = row.querySelector("[aria-expanded]");
    const detail = row.nextElementSibling.querySelector("div");
    const isOpening = link.getAttribute("aria-expanded") === "false";
    link.setAttribute("aria-expanded", String(isOpening));
    if (isOpening && !detail.querySelector(".message")) htmx.ajax("GET", link.href, { source: detail, target: detail });
  }

  document.addEventListener("click", (event) => {
    const { target } = event;
    if (target.id === "scan-stop") {
      htmx.trigger("#scan-next", "htmx:abort");
      document.getElementById("scan-next").focus();
    }
    const row = target.closest(".message-row");
    if (!row || event.ctrlKey || event.metaKey || target.closest(".pick, a:not([aria-expanded])")) return;
    if (!target.closest("a") && !getSelection().isCollapsed) return; // The user is selecting text.
    event.preventDefault();
    toggleRow(row);
  });

  // The arrow keys change a closed select one option at a time, so keyboard users submit the form themselves.
  let isUsingKeyboard = false;
  for (const name of ["keydown", "pointerdown"]) document.addEventListener(name, () => (isUsingKeyboard = name === "keydown"));
  document.addEventListener("change", ({ target }) => {
    if (!isUsingKeyboard && target.matches(".browser > .filters :is(select, [type=checkbox])")) target.form.requestSubmit();
  });

  // A live list is replaced as a whole, so it is not refreshed while the user is working with its rows.
  const ROWS_IN_USE = `#messages:is(${matchMedia("(hover: hover)").matches ? ":hover, " : ""}:has(:checked, :focus-visible, [aria-expanded="true"]))`;
  const PARTS_IN_USE = ":is(#scan-results, #task-summary) :is(:focus-visible, details[open])";
  function isListInUse() {
    const scroller = document.getElementById("messages")?.parentElement;
    const hasScrolled = scroller && (scroller.getBoundingClientRect().top < 0 || scroller.scrollLeft > 0);
    const isOtherwiseBusy = document.querySelector(`dialog[open], #scan-next.htmx-request, ${PARTS_IN_USE}, ${ROWS_IN_USE}`);
    return document.hidden || hasScrolled || isOtherwiseBusy || !getSelection().isCollapsed;
  }
  for (const name of ["htmx:beforeRequest", "htmx:beforeSwap"]) {
    document.addEventListener(name, (event) => {
      if (event.detail.requestConfig?.elt.id === "scan-refresh" && isListInUse()) event.preventDefault();
    });
  }

  // In a search of several queues, newer matches move older ones to the next page.
  document.addEventListener("htmx:afterSwap", () => {
    for (const marker of document.querySelectorAll("[data-displaces]")) {
      document.getElementById(marker.dataset.displaces)?.remove();
      marker.remove();
    }
  });
})();

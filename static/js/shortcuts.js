// Keyboard shortcuts: "/" focuses search, "g" and a letter opens a section, "?" shows help, "p" pauses live updates,
// "j" and "k" move between rows, and "x" selects one. Each shortcut uses a link, field or button of the page.
(() => {
  "use strict";

  const SEQUENCE_TIMEOUT_MS = 1200;
  const helpDialog = document.getElementById("help");
  const searchInput = document.getElementById("global-search");
  const searchResults = document.getElementById("search-results");
  let sequenceTimer = 0;

  const isTextInput = (target) => target.closest("input:not([type=checkbox], [type=radio]), textarea, select, [contenteditable]");

  function focus(field) {
    field.focus();
    field.select?.();
  }

  function moveFocus(links, step) {
    if (!links.length) return;
    const index = links.indexOf(document.activeElement);
    const next = index < 0 ? (step > 0 ? 0 : links.length - 1) : Math.min(links.length - 1, Math.max(0, index + step));
    links[next].focus();
    links[next].scrollIntoView({ block: "nearest" });
  }

  const rowLinks = () => [...document.querySelectorAll("main .table tbody tr:not(.message-detail)")].map((row) => row.querySelector("a")).filter(Boolean);

  function handleShortcut(event) {
    const { key } = event;
    if (sequenceTimer) {
      clearTimeout(sequenceTimer);
      sequenceTimer = 0;
      const link = document.querySelector(`[data-shortcut="${CSS.escape(key)}"]`);
      if (link) link.click();
      return Boolean(link);
    }
    switch (key) {
      case "g":
        sequenceTimer = setTimeout(() => (sequenceTimer = 0), SEQUENCE_TIMEOUT_MS);
        return true;
      case "/": {
        const field = document.querySelector('main [data-hotkey="/"]') ?? searchInput;
        if (field) focus(field);
        return Boolean(field);
      }
      case "?":
        helpDialog.showModal();
        return true;
      case "p": {
        const button = document.getElementById("pause-updates");
        if (button?.offsetParent) button.click();
        return Boolean(button);
      }
      case "x": {
        const checkbox = document.activeElement.closest("tr")?.querySelector("[data-pick]");
        checkbox?.click();
        return Boolean(checkbox);
      }
      case "j":
      case "k":
        moveFocus(rowLinks(), key === "j" ? 1 : -1);
        return true;
      default:
        return false;
    }
  }

  document.addEventListener("keydown", (event) => {
    if ((event.ctrlKey || event.metaKey) && event.key === "k" && searchInput) {
      event.preventDefault();
      focus(searchInput);
      return;
    }
    if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
    if (isTextInput(event.target)) {
      if (event.key === "Escape") event.target.blur();
      return;
    }
    if (handleShortcut(event)) event.preventDefault();
  });

  document.addEventListener("click", (event) => {
    if (event.target.closest("[data-help]")) helpDialog.showModal();
    if (event.target === helpDialog) helpDialog.close();
  });

  // --- Search results: the arrow keys move the focus, and Escape closes the list.
  searchInput?.form.addEventListener("keydown", (event) => {
    const links = [...searchResults.querySelectorAll("a")];
    if (event.key === "ArrowDown" || event.key === "ArrowUp") {
      event.preventDefault();
      if (event.key === "ArrowUp" && document.activeElement === links[0]) searchInput.focus();
      else moveFocus(links, event.key === "ArrowDown" ? 1 : -1);
    } else if (event.key === "Escape") {
      searchInput.value = "";
      searchResults.replaceChildren();
      document.activeElement.blur();
    } else if (event.key === "Enter" && event.target === searchInput && links.length) {
      event.preventDefault();
      links[0].click();
    }
  });
})();

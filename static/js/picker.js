// A searchable picker (templates/components/picker.html), following the ARIA combobox pattern. It sets the value of a
// <select>, which is shown instead when JavaScript is disabled, and submits the form.
(() => {
  "use strict";

  const REFOCUS_KEY = "picker-focus";

  function setUp(picker) {
    const select = picker.querySelector("select");
    const input = picker.querySelector("[role=combobox]");
    const listbox = picker.querySelector("[role=listbox]");
    const status = picker.querySelector("[role=status]");
    const options = [...listbox.querySelectorAll("[role=option]")];
    let active;

    function activate(option) {
      active?.removeAttribute("aria-selected");
      active = option;
      if (!option) return input.removeAttribute("aria-activedescendant");
      option.setAttribute("aria-selected", "true");
      input.setAttribute("aria-activedescendant", option.id);
      option.scrollIntoView({ block: "nearest" });
    }

    // Show the options whose label, value or group contains every word of the search text.
    function open() {
      const text = input.value.trim().toLowerCase();
      for (const option of options) {
        const searched = `${option.textContent} ${option.parentElement.ariaLabel}`.toLowerCase();
        option.hidden = !text.split(/\s+/).every((word) => searched.includes(word));
      }
      for (const group of listbox.children) group.hidden = !group.querySelector("[role=option]:not([hidden])");
      const matches = options.filter(({ hidden }) => !hidden);
      listbox.hidden = !matches.length;
      status.textContent = matches.length ? "" : status.dataset.noMatches;
      input.setAttribute("aria-expanded", String(!listbox.hidden));
      // Prefer a label that starts with the text, so that Enter picks "Delivered" and not "Redelivered".
      activate(text ? (matches.find(({ textContent }) => textContent.trim().toLowerCase().startsWith(text)) ?? matches[0]) : undefined);
    }

    function close() {
      listbox.hidden = true;
      status.textContent = "";
      input.setAttribute("aria-expanded", "false");
      activate(undefined);
    }

    function move(step) {
      if (listbox.hidden) open();
      const matches = options.filter(({ hidden }) => !hidden);
      const index = active ? matches.indexOf(active) + step : Math.min(step, 0);
      activate(matches.at(index % matches.length));
    }

    function pick(option) {
      select.value = option.dataset.value;
      close();
      sessionStorage.setItem(REFOCUS_KEY, input.id);
      select.form.requestSubmit();
    }

    input.addEventListener("input", open);
    input.addEventListener("click", open);
    input.addEventListener("blur", close);
    input.addEventListener("keydown", (event) => {
      if (event.isComposing) return; // The keys belong to an input method, such as Pinyin.
      if (event.key === "ArrowDown" || event.key === "ArrowUp") move(event.key === "ArrowDown" ? 1 : -1);
      else if (event.key === "Enter") active ? pick(active) : open();
      else if (event.key === "Escape" && !listbox.hidden) close();
      else return;
      event.preventDefault();
      event.stopPropagation();
    });
    listbox.addEventListener("mousedown", (event) => event.preventDefault()); // Keep the focus in the input.
    listbox.addEventListener("click", ({ target }) => {
      const option = target.closest("[role=option]");
      if (option) pick(option);
    });
    // The Back button restores the hidden selection, which the next submission would add again.
    addEventListener("pageshow", () => (select.value = ""));
  }

  document.querySelectorAll(".picker").forEach(setUp);
  // Picking loads a new page. Return the focus, so that keyboard users can pick the next option.
  document.getElementById(sessionStorage.getItem(REFOCUS_KEY))?.focus({ preventScroll: true });
  sessionStorage.removeItem(REFOCUS_KEY);
})();

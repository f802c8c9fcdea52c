// What the pages do in the browser beside htmx: the socket's banner, dialogs, toasts, preferences, copying.
(() => {
  "use strict";

  const words = document.getElementById("words").dataset;
  const root = document.documentElement;

  htmx.config.wsReconnectDelay = (tries) => Math.min(5000, 250 * 2 ** tries) * (0.5 + Math.random() / 2);

  // --- the socket
  const banner = document.getElementById("socket");
  let patience = 0;
  let socket; // one that was closed for good

  function say(text, link) {
    banner.textContent = text;
    if (link) {
      const anchor = document.createElement("a");
      anchor.href = location.href;
      anchor.textContent = link;
      banner.append(" ", anchor);
    }
    banner.hidden = !text;
  }

  const ENDED = { 4401: words.signedOut, 4403: words.forbidden, 4404: words.gone };
  // The console could not look up who this is: its database is away for a moment. htmx tries again only after codes
  // that an application can't send.
  const UNCHECKED = 4503;

  document.addEventListener("htmx:wsOpen", () => {
    clearTimeout(patience);
    root.dataset.socket = "open";
    say("");
  });
  document.addEventListener("htmx:wsClose", (event) => {
    root.dataset.socket = "closed";
    clearTimeout(patience);
    const { code } = event.detail.event;
    const ended = ENDED[code];
    if (code === UNCHECKED) setTimeout(event.detail.socketWrapper.reconnect, htmx.config.wsReconnectDelay(2));
    socket = ended && event.detail.socketWrapper;
    if (ended) say(ended, words.reload);
    else patience = setTimeout(() => say(words.lost), 1500);
  });
  document.addEventListener("htmx:wsAfterMessage", (event) => event.detail.socketWrapper.sendImmediately("."));

  // --- a session that has ended: signing in happens above the page, then what was refused is asked for again
  const gate = document.getElementById("sign-in");
  const refused = new Map();
  let session = 0; // how often somebody has signed in here: of earlier requests the refusal means nothing any more

  function ask(source, { verb, path, formData, target }) {
    const token = document.querySelector("[name=csrfmiddlewaretoken]");
    if (formData.has(token?.name)) formData.set(token.name, token.value);
    htmx.ajax(verb, path, { source, target, values: formData });
  }

  document.addEventListener("htmx:beforeRequest", ({ detail }) => (detail.requestConfig.session = session));
  document.addEventListener("htmx:beforeSwap", ({ detail }) => {
    const { elt, target, requestConfig } = detail;
    if (target !== gate || gate.contains(elt)) return;
    detail.shouldSwap = false;
    if (requestConfig.session < session) return ask(elt, requestConfig);
    refused.set(elt, requestConfig);
    detail.shouldSwap = !gate.open; // several parts of a page may be refused: what is typed by then stays
  });
  document.addEventListener("htmx:afterSwap", (event) => {
    if (event.detail.target !== gate) return;
    if (!gate.open) gate.showModal();
    const name = gate.querySelector("[name=username]");
    if (name) name.value ||= gate.dataset.name;
    gate.querySelector("[autofocus]")?.focus();
  });
  document.addEventListener("signed-in", ({ detail: { token } }) => {
    session += 1;
    for (const field of document.querySelectorAll("[name=csrfmiddlewaretoken]")) field.value = token;
    refused.forEach((config, source) => ask(source, config));
    gate.close();
    socket?.reconnect();
  });
  gate.addEventListener("close", () => refused.clear()); // also of who has thought better of it
  window.addEventListener("pagehide", () => clearTimeout(patience));

  // --- requests that failed
  document.addEventListener("htmx:responseError", (event) => {
    const { status, responseText } = event.detail.xhr;
    const denial = status === 403 && new DOMParser().parseFromString(responseText, "text/html").getElementById("denial");
    if (denial) say(denial.textContent);
    else say(status === 403 ? words.denied : words.failed.replace("{status}", status), words.reload);
  });
  document.addEventListener("htmx:sendError", () => say(words.unreachable));

  // --- toasts
  const STAYS = 8000;

  for (const toast of document.getElementById("toasts").children) {
    const dismiss = document.createElement("button");
    dismiss.type = "button";
    dismiss.className = "link quiet";
    dismiss.textContent = words.dismiss;
    dismiss.addEventListener("click", () => toast.remove());
    toast.append(dismiss);
    // What went wrong stays until it is dismissed; a toast that is read (pointed at, focused) waits.
    if (toast.classList.contains("bad") || toast.classList.contains("warn")) continue;
    const leave = () => (toast.matches(":hover, :focus-within") ? setTimeout(leave, 2000) : toast.remove());
    setTimeout(leave, STAYS);
  }

  // --- how many alerts fire stands in the title as well, for whoever looks at another tab
  const firing = document.getElementById("alerts-firing");
  if (firing) {
    new MutationObserver(() => {
      const count = Number(firing.dataset.firing);
      document.title = (count ? `(${count}) ` : "") + document.title.replace(/^\(\d+\) /, "");
    }).observe(firing, { attributes: true, attributeFilter: ["data-firing"] });
  }

  // --- dialogs
  const dialog = document.getElementById("dialog");
  const OPEN = "#open="; // in the address: what is in the dialog, for whoever it is sent to

  document.addEventListener("htmx:afterSwap", (event) => {
    if (event.detail.target !== dialog) return;
    if (!dialog.open) dialog.showModal();
    const { requestConfig, pathInfo } = event.detail;
    if (requestConfig.verb === "get") history.replaceState(history.state, "", OPEN + encodeURIComponent(pathInfo.finalRequestPath));
    // A form that comes back with errors leads to the first of them.
    (dialog.querySelector(".field:has(.problem) :is(input, select, textarea)") ?? dialog.querySelector("[autofocus]"))?.focus();
  });
  document.addEventListener("click", (event) => {
    if (dialog.open && (event.target === dialog || event.target.closest("[data-close]"))) {
      event.preventDefault();
      dialog.close();
    }
  });
  dialog.addEventListener("close", () => {
    dialog.replaceChildren();
    if (location.hash.startsWith(OPEN)) history.replaceState(history.state, "", location.pathname + location.search);
  });
  const opened = location.hash.startsWith(OPEN) ? decodeURIComponent(location.hash.slice(OPEN.length)) : "";
  if (opened.startsWith("/clusters/")) htmx.ajax("GET", opened, { target: dialog, swap: "innerHTML" });

  // A button that waits for a name to be typed: <input data-must-be="orders"> in the same form.
  // White space counts as the page shows it: as one space, and none at the ends.
  const shown = (text) => text.trim().split(/\s+/).join(" ");
  function enable(form) {
    const ready = [...form.querySelectorAll("[data-must-be]")].every(
      ({ value, dataset }) => value !== "" && shown(value) === shown(dataset.mustBe),
    );
    for (const button of form.querySelectorAll("[data-needs-name]")) button.disabled = !ready;
  }
  const enableAll = () => new Set([...document.querySelectorAll("[data-needs-name]")].map(({ form }) => form)).forEach(enable);
  document.addEventListener("input", (event) => {
    if (event.target.matches("[data-must-be]")) enable(event.target.form);
  });
  document.addEventListener("htmx:afterSwap", enableAll);
  enableAll();

  // A slider and a field for the same moment. Both count in the reader's zone, as the server wrote it: the field's
  // text is taken for UTC here, and only differences matter.
  document.addEventListener("input", ({ target }) => {
    const slider = "moment" in target.dataset ? target : target.id && document.querySelector(`[data-moment="${CSS.escape(target.id)}"]`);
    if (!slider) return;
    const field = document.getElementById(slider.dataset.moment);
    const from = Date.parse(`${slider.dataset.from}Z`);
    const at = Date.parse(`${field.value}Z`);
    if (target === slider) field.value = new Date(from + Number(slider.value) * 1000).toISOString().slice(0, 19);
    else if (!Number.isNaN(at)) slider.value = String(Math.round((at - from) / 1000));
  });

  // --- preferences take hold at once; the cookie is set by the form's own request
  document.addEventListener("click", async (event) => {
    const button = event.target.closest("#preferences [name=theme], .fold-form [name=rail]");
    if (!button) return;
    event.preventDefault();
    const { name, value } = button;
    root.dataset[name] = value;
    if (name === "rail") button.value = value === "narrow" ? "wide" : "narrow";
    for (const other of button.parentElement.querySelectorAll("[aria-pressed]")) other.setAttribute("aria-pressed", String(other === button));
    const body = new FormData(button.form);
    body.set(name, value);
    await fetch(button.form.action, { method: "POST", body, redirect: "manual" });
  });

  // --- on a phone the tab of the page may be far to the right
  document.querySelector(".tabs [aria-current]")?.scrollIntoView({ block: "nearest", inline: "nearest" });

  // --- a name that was cut short is told in full to whoever points at it
  document.addEventListener("pointerover", ({ target }) => {
    const name = target.closest?.(".table .name");
    if (name && name.scrollHeight > name.clientHeight) name.title ||= name.textContent.trim();
  });

  // --- copying
  document.addEventListener("click", async (event) => {
    const button = event.target.closest("[data-copy]");
    if (!button) return;
    const source = document.querySelector(button.dataset.copy);
    try {
      await navigator.clipboard.writeText(source.textContent);
      button.textContent = words.copied;
    } catch {
      getSelection().selectAllChildren(source);
      button.textContent = words.selected;
    }
    setTimeout(() => (button.textContent = words.copy), 2500);
  });

  // --- choosing rows: the box in the heading chooses all, and stands between when some are
  function countPicked(form) {
    const boxes = [...form.querySelectorAll("[data-pick]")];
    const chosen = boxes.filter((box) => box.checked).length;
    const all = form.querySelector("[data-pick-all]");
    if (all) {
      all.checked = chosen > 0 && chosen === boxes.length;
      all.indeterminate = chosen > 0 && chosen < boxes.length;
    }
    for (const count of form.querySelectorAll("[data-picked]")) count.textContent = chosen;
  }

  document.addEventListener("change", ({ target }) => {
    const form = target.closest("form");
    if (!form || !target.matches("[data-pick], [data-pick-all]")) return;
    if (target.matches("[data-pick-all]")) {
      for (const box of form.querySelectorAll("[data-pick]")) box.checked = target.checked;
    }
    countPicked(form);
  });
  // Rows that were chosen may have gone.
  document.addEventListener("htmx:wsAfterMessage", () => {
    for (const form of document.querySelectorAll("form:has([data-picked])")) countPicked(form);
  });
})();

// Moves the rows that the server sends into the live tail's list, which is bounded and can be paused.
(() => {
  "use strict";

  const MAX_ROWS = 200;
  const MAX_CHARS = 4_000_000;

  const button = document.getElementById("tail-pause");
  if (!button) return;
  const list = document.getElementById("tail-rows");
  const sizes = new WeakMap();
  const lastNumbers = new Map(); // server session -> number of its last row; a reconnect repeats recent rows
  let waiting = []; // newest first, like the list
  let isPaused = false;

  function countFitting(rows) {
    let size = 0;
    const count = rows.findIndex((row, index) => index >= MAX_ROWS || (index > 0 && (size += sizes.get(row)) > MAX_CHARS));
    return count < 0 ? rows.length : count;
  }

  function update() {
    waiting = waiting.slice(0, countFitting(waiting));
    if (!isPaused) {
      list.prepend(...waiting.splice(0));
      const rows = [...list.children];
      for (const row of rows.slice(countFitting(rows))) row.remove();
    }
    document.getElementById("tail-waiting").textContent = waiting.length;
  }

  function setPaused(value) {
    isPaused = value;
    button.textContent = isPaused ? button.dataset.resume : button.dataset.pause;
    document.getElementById("tail-paused").hidden = !isPaused;
    update();
  }

  document.addEventListener("htmx:wsAfterMessage", () => {
    for (const row of [...document.getElementById("tail-incoming").children]) {
      row.remove();
      const [, session, number] = row.id.split("-");
      if (Number(number) <= (lastNumbers.get(session) ?? -1)) continue;
      lastNumbers.set(session, Number(number));
      sizes.set(row, row.textContent.length);
      waiting.unshift(row);
    }
    update();
  });
  button.addEventListener("click", () => setPaused(!isPaused));
  // A message that is being read must not scroll away.
  list.addEventListener("click", ({ target }) => target.closest("summary") && setPaused(true));
})();

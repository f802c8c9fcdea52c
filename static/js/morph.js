// The htmx swap style "morph" updates an element in place instead of replacing it, so that focus, selection, scroll
// position and open menus survive a live update.
(() => {
  "use strict";

  const isSameNode = (current, incoming) =>
    current.nodeType === incoming.nodeType && current.nodeName === incoming.nodeName && (current.id || "") === (incoming.id || "");

  function morphAttributes(current, incoming) {
    for (const { name } of [...current.attributes]) {
      if (name === "open" && current.nodeName === "DETAILS") continue; // The user controls whether it is open.
      if (name === "style") continue; // Only scripts can set it: the Content Security Policy blocks inline styles.
      if (name === "data-stacked") continue; // tables.js sets it.
      if (!incoming.hasAttribute(name)) current.removeAttribute(name);
    }
    for (const { name, value } of incoming.attributes) {
      if (current.getAttribute(name) !== value) current.setAttribute(name, value);
    }
  }

  function morphChildren(current, incoming) {
    // Match children that have an id by that id, and the others by position.
    const byId = new Map();
    for (const child of current.children) if (child.id) byId.set(child.id, child);
    let cursor = current.firstChild;
    for (const next of [...incoming.childNodes]) {
      const existing = next.id ? byId.get(next.id) : undefined;
      if (existing && isSameNode(existing, next)) {
        if (existing === cursor) cursor = cursor.nextSibling;
        else current.insertBefore(existing, cursor);
        morph(existing, next);
      } else if (cursor && !next.id && !cursor.id && isSameNode(cursor, next)) {
        const node = cursor;
        cursor = cursor.nextSibling;
        morph(node, next);
      } else {
        current.insertBefore(next, cursor);
      }
    }
    while (cursor) {
      const removed = cursor;
      cursor = cursor.nextSibling;
      removed.remove();
    }
  }

  // While the user hovers over a table or has keyboard focus in it, update the cells but defer reordering the rows.
  // Touch devices are excluded from the hover check, because :hover persists there after a tap.
  // An open menu also counts: moving its row would close it, and hovering over a popover does not hover its table.
  const pendingOrders = new Map(); // tbody -> row keys in their new order
  const hoverSelector = matchMedia("(hover: hover)").matches ? ":hover, " : "";
  const isInUse = (body) => body.closest("table")?.matches(`${hoverSelector}:has(:focus-visible, :popover-open)`);
  const rowKey = (row) => row.id || (row.querySelector("th a")?.getAttribute("href") ?? row.querySelector("th")?.textContent);
  const rowsByKey = (body) => new Map([...body.rows].map((row) => [rowKey(row), row]));

  function morphRowsInPlace(body, incoming) {
    const existing = rowsByKey(body);
    const next = rowsByKey(incoming);
    if (next.size < incoming.rows.length || existing.size < body.rows.length) return false;
    for (const [name, row] of next) {
      if (existing.has(name)) morph(existing.get(name), row);
      else body.append(row);
    }
    pendingOrders.set(body, [...next.keys()]);
    return true;
  }

  function applyPendingOrders() {
    for (const [body, order] of pendingOrders) {
      if (isInUse(body)) continue;
      pendingOrders.delete(body);
      const rows = rowsByKey(body);
      body.replaceChildren(...order.map((name) => rows.get(name)).filter(Boolean));
    }
  }

  for (const eventName of ["pointerover", "pointerout", "focusout"]) {
    document.addEventListener(eventName, () => pendingOrders.size && setTimeout(applyPendingOrders));
  }

  function morph(current, incoming) {
    if (current.nodeType !== Node.ELEMENT_NODE) {
      if (current.nodeValue !== incoming.nodeValue) current.nodeValue = incoming.nodeValue;
      return;
    }
    if (current.nodeName === "TIME" && "ago" in current.dataset && current.dateTime === incoming.dateTime) return; // times.js updates it.
    morphAttributes(current, incoming);
    if (current.nodeName === "TBODY") {
      if (isInUse(current) && morphRowsInPlace(current, incoming)) return;
      pendingOrders.delete(current);
    }
    morphChildren(current, incoming);
  }

  htmx.defineExtension("morph", {
    isInlineSwap: (style) => style === "morph",
    handleSwap: (style, target, fragment) => {
      if (style !== "morph") return false;
      const incoming = fragment.firstElementChild;
      incoming.setAttribute("hx-swap-oob", "morph");
      morph(target, incoming);
      return [target];
    },
  });
})();

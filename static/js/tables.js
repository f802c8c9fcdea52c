// Column widths of tables. An empty column gives its width to the others, and live updates do not move the columns.
// The browser still computes the widths: this script relaxes the minimum of empty columns and then pins the result.
// On a phone, a table that is too wide is stacked instead: the cells of each row wrap, each below its heading.
(() => {
  "use strict";

  const FLEXIBLE = ".name, .wrap"; // Content that is truncated or wrapped when its column is too narrow.
  const PLACEHOLDERS = new Set(["", "–"]);
  const MAX_SHORT_TEXT_LENGTH = 10;
  const RIGID_DEMAND = 1; // For content that is never truncated or wrapped, such as a number.
  const phone = matchMedia("(max-width: 600px)");
  const layouts = new WeakMap(); // table -> { demands, containerWidth }

  // Return 0 for an empty cell, the text length for flexible content, and RIGID_DEMAND for any other content.
  function widthDemand(cell) {
    const text = cell.textContent.trim();
    if (PLACEHOLDERS.has(text)) return cell.querySelector("svg, img, input, button") ? RIGID_DEMAND : 0;
    return cell.matches(FLEXIBLE) || cell.querySelector(FLEXIBLE) ? text.length : RIGID_DEMAND;
  }

  // A pinned width is only a preference: a column still grows for a number that does not fit. Pinning the widths
  // again after each update keeps it from shrinking back.
  function pinWidths(table, headings) {
    const widths = headings.map((heading) => heading.getBoundingClientRect().width);
    headings.forEach((heading, column) => {
      // Ignore rounding differences, which would add up over many updates.
      if (!(Math.abs(parseFloat(heading.style.width) - widths[column]) < 1)) heading.style.width = `${widths[column]}px`;
    });
    table.style.setProperty("--name-max-width", "none");
  }

  function unpinWidths(table, headings) {
    for (const heading of headings) heading.style.removeProperty("width");
    table.style.removeProperty("--name-max-width");
  }

  // Give each cell its heading as a CSS string. A hidden heading, such as "Actions", is not repeated.
  function labelCells(headings, rows) {
    headings.forEach((heading, column) => {
      const visible = heading.cloneNode(true);
      for (const extra of visible.querySelectorAll(".visually-hidden, .arrow, .meta")) extra.remove();
      for (const line of visible.querySelectorAll("br, div")) line.before(" / ");
      const label = visible.textContent.trim().replace(/\s+/g, " ");
      for (const { cells } of rows) {
        const cell = cells[column];
        const isBlank = !cell.textContent.trim() && widthDemand(cell) === 0;
        cell.style.setProperty("--label", label ? `"${CSS.escape(label)}"` : "");
        cell.style.setProperty("--stacked-display", isBlank ? "none" : "");
      }
    });
  }

  function fitColumns(table) {
    const headings = [...(table.tHead?.rows[0]?.cells ?? [])];
    if (!headings.length || headings.some(({ colSpan }) => colSpan > 1)) return;
    const previous = layouts.get(table);
    if (!previous) resizeObserver.observe(table.parentElement);
    // Rows with spanning cells, such as an empty state, belong to no column.
    const rows = [...table.tBodies].flatMap((body) => [...body.rows]).filter(({ cells }) => cells.length === headings.length);

    const containerWidth = table.parentElement.clientWidth;
    if (containerWidth !== previous?.containerWidth) table.removeAttribute("data-stacked");
    else if (table.hasAttribute("data-stacked")) return labelCells(headings, rows);

    // Demands never decrease, so a value that comes and goes moves the columns only once.
    const earlierDemands = previous?.demands.length === headings.length ? previous.demands : [];
    const demands = headings.map((_, column) => rows.reduce((max, { cells }) => Math.max(max, widthDemand(cells[column])), earlierDemands[column] ?? 0));
    headings.forEach((heading, column) => {
      const isEmpty = rows.length > 0 && demands[column] === 0;
      heading.style.whiteSpace = isEmpty ? "normal" : "";
      for (const cell of rows.map(({ cells }) => cells[column])) {
        // A column for long text that holds only a short word needs no minimum width either.
        const isShort = cell.matches(".wrap") && demands[column] <= MAX_SHORT_TEXT_LENGTH;
        cell.style.setProperty("--column-min-width", isEmpty || isShort ? "0px" : "");
        cell.style.whiteSpace = isShort ? "nowrap" : "";
      }
    });

    layouts.set(table, { demands, containerWidth });
    // Rigid content widens a pinned column when it has to, so only longer flexible content needs new widths.
    const hasLongerText = demands.some((demand, column) => demand > Math.max(earlierDemands[column], RIGID_DEMAND));
    if (containerWidth !== previous?.containerWidth || !earlierDemands.length || hasLongerText) unpinWidths(table, headings);
    if (containerWidth === 0) return;
    if (phone.matches && table.offsetWidth > containerWidth + 1) {
      unpinWidths(table, headings);
      labelCells(headings, rows);
      table.setAttribute("data-stacked", "");
    } else {
      pinWidths(table, headings);
    }
  }

  const fitAllTables = () => document.querySelectorAll("table.table:not(.messages)").forEach(fitColumns);
  const resizeObserver = new ResizeObserver((entries) => {
    for (const { target } of entries) if (!target.isConnected) resizeObserver.unobserve(target);
    // Wait for the next frame, because an observer must not resize the elements that it observes.
    requestAnimationFrame(fitAllTables);
  });

  for (const eventName of ["htmx:wsAfterMessage", "htmx:afterSettle"]) document.addEventListener(eventName, fitAllTables);
  fitAllTables();
})();

// Interactive charts with uPlot: tooltips, drag to zoom, time ranges, comparison with an earlier period, event
// markers and PNG export. The server renders an SVG first, which remains as the fallback without uPlot. Live values
// arrive with the page's WebSocket updates. A chart is either fixed to the time range in its data URL or follows
// the page's range buttons.
(() => {
  "use strict";

  if (typeof uPlot === "undefined") return;

  const HEIGHT_PX = 190;
  const MIN_TOUCH_TARGET_PX = 24; // WCAG 2.5.8
  const REFRESH_INTERVAL_MS = { "5m": 5000, "1h": 15000, "6h": 30000, "24h": 60000, "7d": 300000, "30d": 600000, "1y": 3600000 };
  const EXTREMES_ALPHA = 0.45;
  // Axis tick increments for bytes and seconds. Other units use uPlot's defaults.
  const TICK_INCREMENTS = { bytes: Array.from({ length: 50 }, (_, power) => 2 ** power), seconds: [0.001, 0.01, 0.1, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400, 21600, 43200, 86400, 172800, 604800, 2592000, 7776000, 31536000] };
  const cssVariable = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
  const locale = document.documentElement.lang || undefined;
  const zone = new Intl.DateTimeFormat().resolvedOptions().timeZone;
  const utc = document.cookie.split("; ").includes("clock=utc");
  const toZonedDate = (seconds) => uPlot.tzDate(new Date(seconds * 1000), utc ? "Etc/UTC" : zone);
  const timestampFormat = new Intl.DateTimeFormat("sv-SE", { timeZone: utc ? "UTC" : zone, dateStyle: "short", timeStyle: "medium" });
  const numberFormat = new Intl.NumberFormat(locale, { maximumFractionDigits: 1 });
  const compactFormat = new Intl.NumberFormat(locale, { notation: "compact", maximumFractionDigits: 1 });

  // These formats match the server's template filters.
  function formatBytes(value) {
    let unit = 0;
    for (; value >= 1023.5 && unit < 4; unit++) value /= 1024;
    return `${numberFormat.format(unit && value < 99.5 ? value : Math.round(value))} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
  }
  function formatDuration(seconds) {
    if (seconds > 0 && seconds < 0.95) return `${numberFormat.format(seconds * 1000)} ms`;
    for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60]]) if (seconds >= length) return `${numberFormat.format(seconds / length)} ${unit}`;
    return `${numberFormat.format(seconds)} s`;
  }
  const FORMATS = {
    bytes: formatBytes,
    "bytes/s": (value) => `${formatBytes(value)}/s`,
    seconds: formatDuration,
    days: (value) => formatDuration(value * 86400),
    ms: (value) => (value >= 1000 ? formatDuration(value / 1000) : `${numberFormat.format(value)} ms`),
    share: (value) => `${numberFormat.format(value * 100)} %`,
    "messages/s": (value) => `${numberFormat.format(value)}/s`,
    "count/s": (value) => `${new Intl.NumberFormat(locale, { maximumSignificantDigits: 3 }).format(value)}/s`,
  };

  // A canvas needs a concrete color, and light-dark() is resolved only on an element.
  const probe = document.createElement("span");
  probe.hidden = true;
  document.body.append(probe);
  // Each lookup forces a style recalculation, and every live update needs the color of every event marker.
  const colors = new Map();
  function resolveColor(className) {
    if (!colors.has(className)) {
      probe.className = className;
      colors.set(className, getComputedStyle(probe).color);
    }
    return colors.get(className);
  }

  // All charts on a page share one time range. It is stored in the URL so that links can be shared.
  function setRangeOfAllCharts(range) {
    const url = new URL(location.href);
    if (range === "live") url.searchParams.delete("range");
    else url.searchParams.set("range", range);
    history.replaceState(history.state, "", url);
    for (const chart of charts) chart.setRange(range);
  }

  class RangeChart {
    constructor(figure) {
      this.figure = figure;
      this.container = figure.querySelector(".chart-live");
      this.table = figure.querySelector(".chart-table");
      this.fixedRange = figure.dataset.fixedRange;
      this.compare = "";
      const unit = figure.dataset.unit ?? "";
      this.formatValue = FORMATS[figure.dataset.format] ?? ((value) => numberFormat.format(value) + unit);
      this.formatTick = ["bytes", "bytes/s", "seconds", "days", "share"].includes(figure.dataset.format) ? this.formatValue : (value) => compactFormat.format(value);
      this.data = null;
      this.plot = null;
      this.timer = 0;
      for (const control of figure.querySelectorAll(".chart-actions, [data-png]")) control.hidden = false;
      for (const button of figure.querySelectorAll("[data-compare]")) button.addEventListener("click", () => this.toggleComparison(button.dataset.compare));
      figure.querySelector("[data-png]")?.addEventListener("click", () => this.downloadPng());
      this.table.hidden = false;
      this.table.addEventListener("toggle", () => this.renderTable());
      new ResizeObserver(() => this.plot?.setSize({ width: this.container.clientWidth, height: HEIGHT_PX })).observe(this.container);
      this.container.hidden = false;
      figure.dataset.drawn = "";
      const urlRange = new URLSearchParams(location.search).get("range");
      this.setRange(this.fixedRange ?? (Object.hasOwn(REFRESH_INTERVAL_MS, urlRange) ? urlRange : "live"));
    }

    setRange(range) {
      this.range = this.figure.dataset.range = range;
      for (const button of document.querySelectorAll(".chart-ranges button")) button.setAttribute("aria-pressed", String(button.value === range));
      this.isZoomed = false;
      clearInterval(this.timer);
      this.updateLinks();
      if (range === "live") this.show(this.readLiveData());
      else {
        this.fetch();
        if (REFRESH_INTERVAL_MS[range]) this.timer = setInterval(() => document.hidden || "paused" in document.documentElement.dataset || this.container.offsetParent === null || this.fetch(), REFRESH_INTERVAL_MS[range]);
      }
    }

    // Toggle the comparison with an earlier period. Live data has no earlier period, so switch to the 1h range.
    toggleComparison(compare) {
      this.compare = this.compare === compare ? "" : compare;
      for (const button of this.figure.querySelectorAll("[data-compare]")) button.setAttribute("aria-pressed", String(button.dataset.compare === this.compare));
      setRangeOfAllCharts(this.range === "live" ? "1h" : this.range);
    }

    get dataUrl() {
      const query = this.fixedRange === undefined ? `&range=${this.range}&compare=${this.compare}` : "";
      return this.figure.dataset.src + query;
    }

    // Keep links to the same series on the selected time range.
    updateLinks() {
      for (const link of this.figure.querySelectorAll("[data-follows-range]")) {
        const url = new URL(link.href);
        url.searchParams.set("range", this.range === "live" ? "5m" : this.range);
        url.searchParams.set("compare", this.compare);
        link.href = url.href;
      }
    }

    // Read the live data from the server-rendered SVG.
    readLiveData() {
      const svg = this.figure.querySelector(".plot svg");
      const end = Number(svg.dataset.end);
      const times = svg.dataset.times ? svg.dataset.times.split(" ").map((age) => end - age) : [];
      const series = [...svg.querySelectorAll("polyline")].map((line) => ({
        name: line.dataset.name,
        css: line.getAttribute("class").replace("line ", ""),
        values: line.dataset.values.split(" ").map((value) => (value === "nan" ? null : Number(value))),
      }));
      const marks = [...svg.querySelectorAll("a[data-at]")].map((a) => ({
        at: Number(a.dataset.at),
        text: a.querySelector("title").textContent,
        href: a.getAttribute("href"),
        tone: a.dataset.tone,
      }));
      return { from: end - 300, to: end, times, series, marks };
    }

    async fetch() {
      const url = this.dataUrl;
      try {
        const response = await fetch(url, { headers: { Accept: "application/json" } });
        if (response.ok && url === this.dataUrl) this.show(await response.json());
      } catch {
        // The connection banner reports the failure. Keep showing the last data.
      }
    }

    show(data) {
      const shape = ({ series }) => series.map(({ name, earlier }) => `${name}/${Boolean(earlier)}`).join();
      const canReusePlot = this.plot && this.data && shape(this.data) === shape(data) && this.wasLive === (this.range === "live");
      this.data = data;
      this.wasLive = this.range === "live";
      const columns = this.columns();
      if (canReusePlot) {
        this.plot.setData(columns, false);
        if (!this.isZoomed) this.plot.setScale("x", { min: data.from, max: data.to });
        else this.plot.redraw();
      } else {
        this.draw(columns);
      }
      this.updateSummary();
      const emptyState = this.figure.querySelector(".chart-empty");
      if (emptyState) this.container.hidden = !(emptyState.hidden = data.series.some(({ values }) => values.some((value) => value != null)));
      if (this.table.open) this.renderTable();
    }

    // Return uPlot's columns: timestamps, each series, the comparison series, and then the extremes.
    columns() {
      const { times, series } = this.data;
      return [times, ...series.map(({ values }) => values), ...series.filter(({ earlier }) => earlier).map(({ earlier }) => earlier), ...this.extremes().map(({ worst }) => worst)];
    }

    extremes() {
      const { series } = this.data;
      return series.length > 4 ? [] : series.filter(({ values, worst }) => worst?.some((value, index) => value !== values[index]));
    }

    // Update the table of last, mean and extreme values, if the chart has one.
    updateSummary() {
      const rows = this.figure.querySelectorAll(".chart-summary tbody tr");
      this.data.series.forEach(({ values, worst }, index) => {
        const row = rows[index];
        const present = values.filter((value) => value != null);
        if (!row || !present.length) return;
        const extreme = row.querySelector("[data-extreme]");
        row.querySelector("[data-last]").textContent = this.formatValue(present.at(-1));
        row.querySelector("[data-mean]").textContent = this.formatValue(present.reduce((sum, value) => sum + value, 0) / present.length);
        extreme.textContent = this.formatValue((worst ?? values).reduce((result, value) => (value == null ? result : result == null ? value : Math[extreme.dataset.extreme](result, value)), null));
      });
    }

    draw(columns) {
      this.plot?.destroy();
      const axis = { stroke: resolveColor("muted"), grid: { stroke: resolveColor("grid-color"), width: 1 }, ticks: { show: false }, font: `12px ${cssVariable("--sans")}` };
      this.plot = new uPlot(
        {
          width: this.container.clientWidth,
          height: HEIGHT_PX,
          tzDate: toZonedDate,
          legend: { show: false },
          cursor: { drag: { x: true, y: false, setScale: true }, points: { size: 6 }, sync: { key: "time" } },
          scales: { x: { time: true, range: (_, min, max) => [min, max] }, y: { range: (_, __, max) => [0, Math.max(1, (max ?? 0) * 1.12)] } },
          axes: [
            { ...axis, space: 70, values: [
              [86400, "{YYYY}-{MM}-{DD}", null, null, null, null, null, null, 1],
              [3600, "{HH}:{mm}", null, null, "\n{MM}-{DD}", null, null, null, 1],
              [60, "{HH}:{mm}", null, null, "\n{MM}-{DD}", null, null, null, 1],
              [1, "{HH}:{mm}:{ss}", null, null, null, null, null, null, 1],
            ] },
            { ...axis, incrs: TICK_INCREMENTS[this.figure.dataset.format], size: this.formatTick === this.formatValue ? 66 : 52, space: 40, values: (_, ticks) => ticks.map((tick) => this.formatTick(tick)) },
          ],
          series: [
            {},
            ...this.data.series.map(({ name, css: className, values }) => {
              const stroke = resolveColor(className);
              const fill = this.data.series.length > 4 ? undefined : stroke.replace("rgb(", "rgba(").replace(")", ", 0.08)");
              // With too few values there may be no line, so draw the points.
              const isSparse = values.filter((value) => value != null).length < 3;
              return { label: name, stroke, width: 1.75, fill, spanGaps: false, points: { show: isSparse, size: 5, fill: stroke } };
            }),
            ...this.data.series.filter(({ earlier }) => earlier).map(({ name, css: className }) => ({ label: name, stroke: resolveColor(className), width: 1.25, dash: [6, 4], alpha: 0.8, spanGaps: false, points: { show: false } })),
            ...this.extremes().map(({ name, css: className }) => ({ label: name, stroke: resolveColor(className), width: 1, alpha: EXTREMES_ALPHA, spanGaps: false, points: { show: false } })),
          ],
          hooks: { draw: [(plot) => this.drawMarkers(plot)], setCursor: [(plot) => this.updateTooltip(plot)], setSelect: [() => charts.forEach((chart) => (chart.isZoomed = true))] },
        },
        columns,
        this.container,
      );
      this.resetZoom();
      this.plot.over.addEventListener("dblclick", () => charts.forEach((chart) => chart.resetZoom()));
      this.tooltip = document.createElement("div");
      this.tooltip.className = "chart-tip";
      this.tooltip.hidden = true;
      this.container.append(this.tooltip);
    }

    resetZoom() {
      this.isZoomed = false;
      this.plot?.setScale("x", { min: this.data.from, max: this.data.to });
    }

    // Draw a dashed line and a link for each event. Events that are closer together than the minimum touch target
    // share the link of the latest one, whose title lists them all.
    drawMarkers(plot) {
      const { ctx, bbox } = plot;
      for (const old of this.container.querySelectorAll(".chart-mark")) old.remove();
      ctx.save();
      ctx.setLineDash([4, 4]);
      let previous;
      for (const { at, text, href, tone } of this.data.marks.toSorted((a, b) => b.at - a.at)) {
        const x = plot.valToPos(at, "x", true);
        if (x < bbox.left || x > bbox.left + bbox.width) continue;
        ctx.strokeStyle = resolveColor(tone === "bad" ? "status bad" : tone === "warn" ? "status warn" : "muted");
        ctx.beginPath();
        ctx.moveTo(x, bbox.top);
        ctx.lineTo(x, bbox.top + bbox.height);
        ctx.stroke();
        const label = `${text} (${timestampFormat.format(at * 1000)})`;
        if (previous && previous.x - x / devicePixelRatio < MIN_TOUCH_TARGET_PX) {
          previous.link.title = `${label}\n${previous.link.title}`;
          previous.link.setAttribute("aria-label", previous.link.title);
          continue;
        }
        const link = document.createElement("a");
        previous = { link, x: x / devicePixelRatio };
        link.className = `chart-mark ${tone}`;
        link.href = href;
        link.title = label;
        link.setAttribute("aria-label", link.title);
        link.textContent = tone === "bad" ? "■" : tone === "warn" ? "▲" : tone === "operation" ? "◆" : "●";
        link.style.left = `${x / devicePixelRatio}px`;
        link.style.top = `${(bbox.top + bbox.height) / devicePixelRatio - MIN_TOUCH_TARGET_PX / 2}px`;
        this.container.append(link);
      }
      ctx.restore();
    }

    updateTooltip(plot) {
      const { idx, left } = plot.cursor;
      if (idx == null || left < 0) {
        this.tooltip && (this.tooltip.hidden = true);
        return;
      }
      const list = document.createElement("dl");
      for (const { name, css: className, values, worst, earlier } of this.data.series) {
        const term = document.createElement("dt");
        const swatch = document.createElement("span");
        swatch.className = `swatch ${className}`;
        term.append(swatch, name);
        const value = document.createElement("dd");
        value.textContent = this.formatOptional(values[idx]);
        if (worst?.[idx] != null && worst[idx] !== values[idx]) value.append(` (${this.formatValue(worst[idx])})`);
        if (earlier) value.append(` ┄ ${this.formatOptional(earlier[idx])}`);
        list.append(term, value);
      }
      const time = document.createElement("b");
      time.textContent = timestampFormat.format(this.data.times[idx] * 1000);
      this.tooltip.replaceChildren(time, list);
      this.tooltip.hidden = false;
      const maxLeft = this.container.clientWidth - this.tooltip.offsetWidth;
      this.tooltip.style.left = `${Math.max(0, Math.min(maxLeft, left + 68 > maxLeft ? left - this.tooltip.offsetWidth + 36 : left + 68))}px`;
      this.tooltip.style.top = "8px";
    }

    // Render the data as a table, for screen readers and for copying.
    renderTable() {
      if (!this.table.open || !this.data) return;
      const table = document.createElement("table");
      table.className = "table";
      const head = table.createTHead().insertRow();
      for (const text of ["", ...this.data.series.map(({ name }) => name)]) {
        const cell = document.createElement("th");
        cell.scope = "col";
        cell.className = text ? "num" : "";
        cell.textContent = text;
        head.append(cell);
      }
      const body = table.createTBody();
      for (let index = this.data.times.length - 1; index >= 0; index--) {
        const row = body.insertRow();
        row.insertCell().textContent = timestampFormat.format(this.data.times[index] * 1000);
        for (const { values } of this.data.series) {
          const cell = row.insertCell();
          cell.className = "num";
          cell.textContent = this.formatOptional(values[index]);
        }
      }
      this.table.querySelector(".scroll").replaceChildren(table);
    }

    formatOptional(value) {
      return value == null ? "–" : this.formatValue(value);
    }

    // Download the chart as a PNG with its title and legend.
    downloadPng() {
      const plot = this.plot.ctx.canvas;
      const ratio = devicePixelRatio;
      const lineHeight = 20 * ratio;
      const canvas = document.createElement("canvas");
      canvas.width = plot.width;
      canvas.height = plot.height + lineHeight * (this.data.series.length + 2.5);
      const ctx = canvas.getContext("2d");
      const style = getComputedStyle(this.figure);
      ctx.fillStyle = style.backgroundColor;
      ctx.fillRect(0, 0, canvas.width, canvas.height);
      ctx.fillStyle = style.color;
      ctx.font = `600 ${14 * ratio}px ${cssVariable("--sans")}`;
      ctx.fillText(this.figure.dataset.title, 8 * ratio, lineHeight);
      ctx.drawImage(plot, 0, lineHeight * 1.5);
      ctx.font = `${12 * ratio}px ${cssVariable("--sans")}`;
      this.data.series.forEach(({ name, css: className }, index) => {
        const y = plot.height + lineHeight * (index + 2.25);
        ctx.fillStyle = resolveColor(className);
        ctx.fillRect(8 * ratio, y - 4 * ratio, 12 * ratio, 3 * ratio);
        ctx.fillStyle = style.color;
        ctx.fillText(name, 26 * ratio, y);
      });
      canvas.toBlob((blob) => {
        const link = document.createElement("a");
        link.href = URL.createObjectURL(blob);
        link.download = `${this.figure.dataset.title}.png`;
        link.click();
        URL.revokeObjectURL(link.href);
      });
    }

    refreshLive() {
      if (this.range === "live") this.show(this.readLiveData());
    }

    repaint() {
      if (this.data) this.draw(this.columns());
    }
  }

  const charts = [];
  // Draw fixed-range charts lazily, when they approach the viewport.
  const visibilityObserver = new IntersectionObserver((entries) => {
    for (const { isIntersecting, target } of entries) {
      if (!isIntersecting) continue;
      visibilityObserver.unobserve(target);
      charts.push(new RangeChart(target));
    }
  }, { rootMargin: "300px" });
  const figures = document.querySelectorAll("figure[data-chart]");
  if (!figures.length) return;
  for (const ranges of document.querySelectorAll(".chart-ranges")) {
    ranges.hidden = false;
    ranges.addEventListener("click", ({ target }) => target.value && setRangeOfAllCharts(target.value));
  }
  for (const figure of figures) {
    if (figure.dataset.fixedRange === undefined) charts.push(new RangeChart(figure));
    else visibilityObserver.observe(figure);
  }
  document.addEventListener("htmx:wsAfterMessage", () => charts.forEach((chart) => chart.refreshLive()));
  document.addEventListener("updates-resumed", () => charts.forEach((chart) => REFRESH_INTERVAL_MS[chart.range] && chart.fetch()));
  // A canvas does not follow the theme, so redraw it when the theme changes.
  const repaint = () => {
    colors.clear();
    charts.forEach((chart) => chart.repaint());
  };
  new MutationObserver(repaint).observe(document.documentElement, { attributeFilter: ["data-theme"] });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", repaint);
})();

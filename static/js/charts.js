// Charts to look at closer, by uPlot: hover, zoom by dragging, other ranges, an earlier time beside it, marks for what
// happened, a picture to keep. The server's SVG is there first and stays where there is no uPlot; live values come with
// the page's own updates. A figure with data-asked shows the time that its address asks for; others have buttons.
(() => {
  "use strict";

  if (typeof uPlot === "undefined") return;

  const HEIGHT = 190;
  const TARGET = 24; // pixels that a finger needs (WCAG 2.5.8)
  const EVERY = { "5m": 5000, "1h": 15000, "6h": 30000, "24h": 60000, "7d": 300000, "30d": 600000, "1y": 3600000 };
  const FAINT = 0.45;
  // Steps that read well on a scale; of all else uPlot knows some.
  const INCREMENTS = { bytes: Array.from({ length: 50 }, (_, power) => 2 ** power), seconds: [0.001, 0.01, 0.1, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400, 21600, 43200, 86400, 172800, 604800, 2592000, 7776000, 31536000] };
  const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
  const locale = document.documentElement.lang || undefined;
  const zone = new Intl.DateTimeFormat().resolvedOptions().timeZone;
  const utc = document.cookie.split("; ").includes("clock=utc");
  const inZone = (seconds) => uPlot.tzDate(new Date(seconds * 1000), utc ? "Etc/UTC" : zone);
  const stamp = new Intl.DateTimeFormat("sv-SE", { timeZone: utc ? "UTC" : zone, dateStyle: "short", timeStyle: "medium" });
  const exact = new Intl.NumberFormat(locale, { maximumFractionDigits: 1 });
  const brief = new Intl.NumberFormat(locale, { notation: "compact", maximumFractionDigits: 1 });

  // A value with its unit, as the server writes it.
  function size(value) {
    let unit = 0;
    for (; value >= 1023.5 && unit < 4; unit++) value /= 1024;
    return `${exact.format(unit && value < 99.5 ? value : Math.round(value))} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
  }
  function span(seconds) {
    if (seconds > 0 && seconds < 0.95) return `${exact.format(seconds * 1000)} ms`;
    for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60]]) if (seconds >= length) return `${exact.format(seconds / length)} ${unit}`;
    return `${exact.format(seconds)} s`;
  }
  const FORMATS = {
    bytes: size,
    "bytes/s": (value) => `${size(value)}/s`,
    seconds: span,
    days: (value) => span(value * 86400),
    ms: (value) => (value >= 1000 ? span(value / 1000) : `${exact.format(value)} ms`),
    share: (value) => `${exact.format(value * 100)} %`,
    "messages/s": (value) => `${exact.format(value)}/s`,
    "count/s": (value) => `${new Intl.NumberFormat(locale, { maximumSignificantDigits: 3 }).format(value)}/s`,
  };

  // A colour of the style sheet as the canvas wants it: light-dark() is only resolved on an element.
  const probe = document.createElement("span");
  probe.hidden = true;
  document.body.append(probe);
  function colour(className) {
    probe.className = className;
    return getComputedStyle(probe).color;
  }

  // All charts of a page show the same time; it stands in the address, for whoever that is sent to.
  function chooseAll(range) {
    const url = new URL(location.href);
    if (range === "live") url.searchParams.delete("range");
    else url.searchParams.set("range", range);
    history.replaceState(history.state, "", url);
    for (const chart of charts) chart.choose(range);
  }

  class RangeChart {
    constructor(figure) {
      this.figure = figure;
      this.box = figure.querySelector(".chart-live");
      this.table = figure.querySelector(".chart-table");
      this.asked = figure.dataset.asked;
      this.compare = "";
      const unit = figure.dataset.unit ?? "";
      this.words = FORMATS[figure.dataset.format] ?? ((value) => exact.format(value) + unit);
      this.scale = ["bytes", "bytes/s", "seconds", "days", "share"].includes(figure.dataset.format) ? this.words : (value) => brief.format(value);
      this.data = null;
      this.plot = null;
      this.timer = 0;
      for (const hidden of figure.querySelectorAll(".chart-acts, [data-png]")) hidden.hidden = false;
      figure.querySelector(".chart-ranges")?.addEventListener("click", ({ target }) => target.value && chooseAll(target.value));
      for (const button of figure.querySelectorAll("[data-compare]")) button.addEventListener("click", () => this.beside(button.dataset.compare));
      figure.querySelector("[data-png]")?.addEventListener("click", () => this.keep());
      this.table.hidden = false;
      this.table.addEventListener("toggle", () => this.write());
      new ResizeObserver(() => this.plot?.setSize({ width: this.box.clientWidth, height: HEIGHT })).observe(this.box);
      this.box.hidden = false;
      figure.dataset.drawn = "";
      const sent = new URLSearchParams(location.search).get("range");
      this.choose(this.asked ?? (Object.hasOwn(EVERY, sent) ? sent : "live"));
    }

    choose(range) {
      this.range = this.figure.dataset.range = range;
      for (const button of this.figure.querySelectorAll(".chart-ranges button")) button.setAttribute("aria-pressed", String(button.value === range));
      clearInterval(this.timer);
      this.lead();
      if (range === "live") this.show(this.live());
      else {
        this.fetch();
        if (EVERY[range]) this.timer = setInterval(() => document.hidden || this.box.offsetParent === null || this.fetch(), EVERY[range]);
      }
    }

    // Another time beside this one, or no more. Of the last minutes the page knows no other day.
    beside(compare) {
      this.compare = this.compare === compare ? "" : compare;
      for (const button of this.figure.querySelectorAll("[data-compare]")) button.setAttribute("aria-pressed", String(button.dataset.compare === this.compare));
      this.choose(this.range === "live" ? "1h" : this.range);
    }

    get address() {
      const query = this.asked === undefined ? `&range=${this.range}&compare=${this.compare}` : "";
      return this.figure.dataset.src + query;
    }

    // Links that lead to the same series go to the same time.
    lead() {
      for (const link of this.figure.querySelectorAll("[data-follows]")) {
        const url = new URL(link.href);
        url.searchParams.set("range", this.range === "live" ? "5m" : this.range);
        url.searchParams.set("compare", this.compare);
        link.href = url.href;
      }
    }

    // What the server drew, as numbers.
    live() {
      const svg = this.figure.querySelector(".plot svg");
      const end = Number(svg.dataset.end);
      const times = svg.dataset.times ? svg.dataset.times.split(" ").map((before) => end - before) : [];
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
      const asked = this.address;
      try {
        const answer = await fetch(asked, { headers: { Accept: "application/json" } });
        if (answer.ok && asked === this.address) this.show(await answer.json());
      } catch {
        // The banner says that the console can't be reached; the chart stands still meanwhile.
      }
    }

    show(data) {
      const shape = ({ series }) => series.map(({ name, earlier }) => `${name}/${Boolean(earlier)}`).join();
      const alike = this.plot && this.data && shape(this.data) === shape(data) && this.wasLive === (this.range === "live");
      this.data = data;
      this.wasLive = this.range === "live";
      const columns = this.columns();
      if (alike) {
        this.plot.setData(columns, false);
        if (!this.zoomed) this.plot.setScale("x", { min: data.from, max: data.to });
        else this.plot.redraw();
      } else {
        this.draw(columns);
      }
      this.tell();
      const none = this.figure.querySelector(".chart-none");
      if (none) this.box.hidden = !(none.hidden = data.series.some(({ values }) => values.some((value) => value != null)));
      if (this.table.open) this.write();
    }

    // Each series; behind it what it was earlier, and beside it the extremes, where there is room for them.
    columns() {
      const { times, series } = this.data;
      return [times, ...series.map(({ values }) => values), ...series.filter(({ earlier }) => earlier).map(({ earlier }) => earlier), ...this.extremes().map(({ worst }) => worst)];
    }

    extremes() {
      const { series } = this.data;
      return series.length > 4 ? [] : series.filter(({ values, worst }) => worst?.some((value, at) => value !== values[at]));
    }

    // The figures beside the chart, where it has any.
    tell() {
      const rows = this.figure.querySelectorAll(".chart-figures tbody tr");
      this.data.series.forEach(({ values, worst }, at) => {
        const row = rows[at];
        const known = values.filter((value) => value != null);
        if (!row || !known.length) return;
        const extreme = row.querySelector("[data-worst]");
        row.querySelector("[data-last]").textContent = this.words(known.at(-1));
        row.querySelector("[data-mean]").textContent = this.words(known.reduce((sum, value) => sum + value, 0) / known.length);
        extreme.textContent = this.words((worst ?? values).reduce((found, value) => (value == null ? found : found == null ? value : Math[extreme.dataset.worst](found, value)), null));
      });
    }

    draw(columns) {
      this.plot?.destroy();
      const axis = { stroke: colour("quiet"), grid: { stroke: colour("line-colour"), width: 1 }, ticks: { show: false }, font: `12px ${css("--sans")}` };
      this.plot = new uPlot(
        {
          width: this.box.clientWidth,
          height: HEIGHT,
          tzDate: inZone,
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
            { ...axis, incrs: INCREMENTS[this.figure.dataset.format], size: this.scale === this.words ? 66 : 52, space: 40, values: (_, ticks) => ticks.map((tick) => this.scale(tick)) },
          ],
          series: [
            {},
            ...this.data.series.map(({ name, css: className, values }) => {
              const stroke = colour(className);
              const fill = this.data.series.length > 4 ? undefined : stroke.replace("rgb(", "rgba(").replace(")", ", 0.08)");
              // A value that stands alone makes no line.
              const alone = values.filter((value) => value != null).length < 3;
              return { label: name, stroke, width: 1.75, fill, spanGaps: false, points: { show: alone, size: 5, fill: stroke } };
            }),
            ...this.data.series.filter(({ earlier }) => earlier).map(({ name, css: className }) => ({ label: name, stroke: colour(className), width: 1.25, dash: [6, 4], alpha: 0.8, spanGaps: false, points: { show: false } })),
            ...this.extremes().map(({ name, css: className }) => ({ label: name, stroke: colour(className), width: 1, alpha: FAINT, spanGaps: false, points: { show: false } })),
          ],
          hooks: { draw: [(plot) => this.mark(plot)], setCursor: [(plot) => this.tip(plot)], setSelect: [() => (this.zoomed = true)] },
        },
        columns,
        this.box,
      );
      this.zoomed = false;
      this.plot.setScale("x", { min: this.data.from, max: this.data.to });
      this.plot.over.addEventListener("dblclick", () => {
        this.zoomed = false;
        this.plot.setScale("x", { min: this.data.from, max: this.data.to });
      });
      this.hint = document.createElement("div");
      this.hint.className = "chart-tip";
      this.hint.hidden = true;
      this.box.append(this.hint);
    }

    // A dashed line for each thing that happened, and a small link under it. Things too close for a finger share
    // the link of the last of them, which names all.
    mark(plot) {
      const { ctx, bbox } = plot;
      for (const old of this.box.querySelectorAll(".chart-mark")) old.remove();
      ctx.save();
      ctx.setLineDash([4, 4]);
      let before;
      for (const { at, text, href, tone } of this.data.marks.toSorted((a, b) => b.at - a.at)) {
        const x = plot.valToPos(at, "x", true);
        if (x < bbox.left || x > bbox.left + bbox.width) continue;
        ctx.strokeStyle = colour(tone === "bad" ? "status bad" : tone === "warn" ? "status warn" : "quiet");
        ctx.beginPath();
        ctx.moveTo(x, bbox.top);
        ctx.lineTo(x, bbox.top + bbox.height);
        ctx.stroke();
        const said = `${text} (${stamp.format(at * 1000)})`;
        if (before && before.x - x / devicePixelRatio < TARGET) {
          before.link.title = `${said}\n${before.link.title}`;
          before.link.setAttribute("aria-label", before.link.title);
          continue;
        }
        const link = document.createElement("a");
        before = { link, x: x / devicePixelRatio };
        link.className = `chart-mark ${tone}`;
        link.href = href;
        link.title = said;
        link.setAttribute("aria-label", link.title);
        link.textContent = tone === "bad" ? "■" : tone === "warn" ? "▲" : tone === "operation" ? "◆" : "●";
        link.style.left = `${x / devicePixelRatio}px`;
        link.style.top = `${(bbox.top + bbox.height) / devicePixelRatio - TARGET / 2}px`;
        this.box.append(link);
      }
      ctx.restore();
    }

    tip(plot) {
      const { idx, left } = plot.cursor;
      if (idx == null || left < 0) {
        this.hint && (this.hint.hidden = true);
        return;
      }
      const list = document.createElement("dl");
      for (const { name, css: className, values, worst, earlier } of this.data.series) {
        const term = document.createElement("dt");
        const swatch = document.createElement("span");
        swatch.className = `swatch ${className}`;
        term.append(swatch, name);
        const value = document.createElement("dd");
        value.textContent = this.worded(values[idx]);
        if (worst?.[idx] != null && worst[idx] !== values[idx]) value.append(` (${this.words(worst[idx])})`);
        if (earlier) value.append(` ┄ ${this.worded(earlier[idx])}`);
        list.append(term, value);
      }
      const time = document.createElement("b");
      time.textContent = stamp.format(this.data.times[idx] * 1000);
      this.hint.replaceChildren(time, list);
      this.hint.hidden = false;
      const room = this.box.clientWidth - this.hint.offsetWidth;
      this.hint.style.left = `${Math.max(0, Math.min(room, left + 68 > room ? left - this.hint.offsetWidth + 36 : left + 68))}px`;
      this.hint.style.top = "8px";
    }

    // The same numbers for who can't see the picture, or wants to copy them.
    write() {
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
      for (let at = this.data.times.length - 1; at >= 0; at--) {
        const row = body.insertRow();
        row.insertCell().textContent = stamp.format(this.data.times[at] * 1000);
        for (const { values } of this.data.series) {
          const cell = row.insertCell();
          cell.className = "num";
          cell.textContent = this.worded(values[at]);
        }
      }
      this.table.querySelector(".scroll").replaceChildren(table);
    }

    worded(value) {
      return value == null ? "–" : this.words(value);
    }

    // The picture with its title and what its colours mean.
    keep() {
      const plot = this.plot.ctx.canvas;
      const ratio = devicePixelRatio;
      const line = 20 * ratio;
      const sheet = document.createElement("canvas");
      sheet.width = plot.width;
      sheet.height = plot.height + line * (this.data.series.length + 2.5);
      const ctx = sheet.getContext("2d");
      const style = getComputedStyle(this.figure);
      ctx.fillStyle = style.backgroundColor;
      ctx.fillRect(0, 0, sheet.width, sheet.height);
      ctx.fillStyle = style.color;
      ctx.font = `600 ${14 * ratio}px ${css("--sans")}`;
      ctx.fillText(this.figure.dataset.title, 8 * ratio, line);
      ctx.drawImage(plot, 0, line * 1.5);
      ctx.font = `${12 * ratio}px ${css("--sans")}`;
      this.data.series.forEach(({ name, css: className }, at) => {
        const y = plot.height + line * (at + 2.25);
        ctx.fillStyle = colour(className);
        ctx.fillRect(8 * ratio, y - 4 * ratio, 12 * ratio, 3 * ratio);
        ctx.fillStyle = style.color;
        ctx.fillText(name, 26 * ratio, y);
      });
      sheet.toBlob((blob) => {
        const link = document.createElement("a");
        link.href = URL.createObjectURL(blob);
        link.download = `${this.figure.dataset.title}.png`;
        link.click();
        URL.revokeObjectURL(link.href);
      });
    }

    again() {
      if (this.range === "live") this.show(this.live());
    }

    repaint() {
      if (this.data) this.draw(this.columns());
    }
  }

  const charts = [];
  // Charts far down are drawn when they are come to.
  const near = new IntersectionObserver((entries) => {
    for (const { isIntersecting, target } of entries) {
      if (!isIntersecting) continue;
      near.unobserve(target);
      charts.push(new RangeChart(target));
    }
  }, { rootMargin: "300px" });
  const figures = document.querySelectorAll("figure[data-chart]");
  if (!figures.length) return;
  for (const figure of figures) {
    if (figure.dataset.asked === undefined) charts.push(new RangeChart(figure));
    else near.observe(figure);
  }
  document.addEventListener("htmx:wsAfterMessage", () => charts.forEach((chart) => chart.again()));
  // Canvas colours don't follow the theme by themselves.
  const repaint = () => charts.forEach((chart) => chart.repaint());
  new MutationObserver(repaint).observe(document.documentElement, { attributeFilter: ["data-theme"] });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", repaint);
})();

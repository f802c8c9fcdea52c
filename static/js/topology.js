// Zoom and pan for the topology graph. The stylesheet fits the graph into its viewport. Zooming gives it an explicit
// size, and panning is ordinary scrolling, so touch, the arrow keys and scrolling to a focused link work natively.
(() => {
  "use strict";

  const ZOOM_STEP = 1.4;
  const MAX_SCALE = 3;
  const MAX_WHEEL_DELTA_PX = 35; // Limits one notch of a mouse wheel to about one zoom step.
  const DRAG_THRESHOLD_PX = 4;
  const KEY_ACTIONS = { "+": "in", "=": "in", "-": "out", 0: "fit" };

  // Look the elements up each time, because a live update or a route test may replace them.
  const findViewport = () => document.getElementById("graph-viewport");
  const viewportOf = ({ target }) => target.closest?.("#graph-viewport");
  const graphOf = (viewport) => viewport.firstElementChild;
  const scaleOf = (viewport) => graphOf(viewport).getScreenCTM().a;
  const zoomedScales = new WeakMap(); // viewport -> scale; absent while the graph is fitted

  function setScale(viewport, scale) {
    const graph = graphOf(viewport);
    if (scale) zoomedScales.set(viewport, scale);
    else zoomedScales.delete(viewport);
    graph.style.width = scale ? `${graph.viewBox.baseVal.width * scale}px` : "";
    graph.style.maxWidth = graph.style.maxHeight = scale ? "none" : "";
    viewport.style.cursor = scale ? "grab" : "";
  }

  function centerOf(viewport) {
    const { left, top, width, height } = viewport.getBoundingClientRect();
    return new DOMPoint(left + width / 2, top + height / 2);
  }

  // Zoom by `factor`, and keep the part of the graph at the screen position `anchor` in place.
  function zoom(viewport, factor, anchor = centerOf(viewport)) {
    const graph = graphOf(viewport);
    const graphPoint = anchor.matrixTransform(graph.getScreenCTM().inverse());
    const scale = Math.min(MAX_SCALE, scaleOf(viewport) * factor);
    setScale(viewport, null);
    // Zooming out ends at the fitted size. The margin absorbs rounding errors.
    if (scale < scaleOf(viewport) * 1.001) return;
    setScale(viewport, scale);
    const moved = graphPoint.matrixTransform(graph.getScreenCTM());
    viewport.scrollBy(moved.x - anchor.x, moved.y - anchor.y);
  }

  function runAction(viewport, action) {
    if (action === "fit") setScale(viewport, null);
    else zoom(viewport, action === "in" ? ZOOM_STEP : 1 / ZOOM_STEP);
  }

  // --- Buttons and keyboard
  document.addEventListener("click", ({ target }) => {
    const button = target.closest("[data-zoom]");
    if (button) runAction(findViewport(), button.dataset.zoom);
  });
  document.addEventListener("keydown", (event) => {
    const action = KEY_ACTIONS[event.key];
    if (!action || event.ctrlKey || event.metaKey || event.altKey || !event.target.closest("#graph-card")) return;
    event.preventDefault();
    runAction(findViewport(), action);
  });

  // --- Mouse. The wheel alone scrolls as usual. Browsers report a pinch on a touchpad as Ctrl + wheel.
  function zoomByWheel(event) {
    const viewport = viewportOf(event);
    if (!viewport || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    const delta = Math.max(-MAX_WHEEL_DELTA_PX, Math.min(MAX_WHEEL_DELTA_PX, event.deltaY));
    zoom(viewport, Math.exp(-delta / 100), new DOMPoint(event.clientX, event.clientY));
  }
  document.addEventListener("wheel", zoomByWheel, { passive: false });

  let drag = null;
  document.addEventListener("pointerdown", (event) => {
    const viewport = viewportOf(event);
    const isOnGraph = viewport && event.target !== viewport; // The viewport itself is the target on its scrollbars.
    const canDrag = isOnGraph && zoomedScales.has(viewport) && event.pointerType === "mouse" && event.button === 0;
    drag = canDrag ? { viewport, x: event.clientX, y: event.clientY, left: viewport.scrollLeft, top: viewport.scrollTop } : null;
  });
  document.addEventListener("pointermove", (event) => {
    if (!drag) return;
    const [dx, dy] = [event.clientX - drag.x, event.clientY - drag.y];
    if (!drag.viewport.hasPointerCapture(event.pointerId) && Math.hypot(dx, dy) < DRAG_THRESHOLD_PX) return;
    // The capture also redirects the final click, so a drag that starts on a link does not open it.
    drag.viewport.setPointerCapture(event.pointerId);
    drag.viewport.scrollTo(drag.left - dx, drag.top - dy);
  });
  for (const eventName of ["pointerup", "pointercancel"]) document.addEventListener(eventName, () => (drag = null));
  document.addEventListener("dragstart", (event) => drag && event.preventDefault());

  // --- Touch: pinch to zoom.
  let pinchDistance = 0;
  function zoomByPinch(event) {
    const viewport = viewportOf(event);
    if (!viewport || event.touches.length !== 2) return;
    if (event.cancelable) event.preventDefault();
    const [first, second] = event.touches;
    const distance = Math.hypot(first.clientX - second.clientX, first.clientY - second.clientY);
    const midpoint = new DOMPoint((first.clientX + second.clientX) / 2, (first.clientY + second.clientY) / 2);
    if (event.type === "touchmove" && pinchDistance) zoom(viewport, distance / pinchDistance, midpoint);
    pinchDistance = distance;
  }
  for (const eventName of ["touchstart", "touchmove"]) document.addEventListener(eventName, zoomByPinch, { passive: false });

  // --- A live update may resize the graph, or move its element, which resets the scroll position.
  let scrollPosition = [0, 0];
  document.addEventListener("htmx:wsBeforeMessage", () => {
    const viewport = findViewport();
    if (viewport) scrollPosition = [viewport.scrollLeft, viewport.scrollTop];
  });
  document.addEventListener("htmx:wsAfterMessage", () => {
    const viewport = findViewport();
    if (!zoomedScales.has(viewport)) return;
    setScale(viewport, zoomedScales.get(viewport));
    if (!viewport.scrollLeft && !viewport.scrollTop) viewport.scrollTo(...scrollPosition);
  });
})();

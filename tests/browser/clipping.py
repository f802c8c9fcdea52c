"""Find the controls and numbers that a user cannot see in full without scrolling sideways."""

from __future__ import annotations

from typing import Final

from playwright.sync_api import Page

_FIND_CLIPPED_SCRIPT: Final = """() => {
  const TOLERANCE_PX = 1;
  const root = document.querySelector("dialog[open]") ?? document.querySelector("main") ?? document.body;
  const hiddenWidth = (element) => {
    const box = element.getBoundingClientRect();
    let left = 0;
    let right = innerWidth;
    for (let parent = element.parentElement; parent; parent = parent.parentElement) {
      const style = getComputedStyle(parent);
      if (style.overflowX !== "visible") {
        const frame = parent.getBoundingClientRect();
        left = Math.max(left, frame.left);
        right = Math.min(right, frame.right);
      }
      if (style.position === "fixed") break;
    }
    const ownOverflow = element.matches(".button") ? element.scrollWidth - element.clientWidth : 0;
    return Math.max(left - box.left, box.right - right, ownOverflow);
  };
  return [...root.querySelectorAll("button, .button, select, summary, .tabs a, td.num")]
    .filter((element) => element.checkVisibility() && !element.closest(".visually-hidden"))
    .filter((element) => hiddenWidth(element) > TOLERANCE_PX)
    .map((element) => `<${element.localName}> ${element.ariaLabel ?? element.innerText.trim()}`);
}"""


def find_clipped(page: Page) -> list[str]:
    """Describe each button, tab and table number that is cut off at the side, in the open dialog or the page."""
    descriptions: list[str] = page.evaluate(_FIND_CLIPPED_SCRIPT)
    return [f"clipped: {description}" for description in dict.fromkeys(descriptions)]

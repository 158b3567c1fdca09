// Brings the page up to date in place: a reload would close what its reader has opened, and lose the keyboard's focus.
"use strict";
const pause = 1000 * document.currentScript.dataset.pause;
const server = document.currentScript.dataset.server ?? "fedbucket watch";
const ended = `This page is no longer brought up to date: ${server} has ended.`;

// Make the DOM node `current` equal to `next`, but keep its <details> open or closed as the reader left them.
function patchNode(current, next) {
  if (current.isEqualNode(next)) return;
  if (next.nodeType === Node.TEXT_NODE) {
    current.data = next.data;
    return;
  }
  for (const { name } of [...current.attributes]) if (name !== "open") current.removeAttribute(name);
  for (const { name, value } of next.attributes) if (name !== "open") current.setAttribute(name, value);
  const children = [...next.childNodes];
  children.forEach((child, index) => {
    const existing = current.childNodes[index];
    if (existing?.nodeName === child.nodeName && existing.id === child.id) patchNode(existing, child);
    else current.insertBefore(child, existing ?? null); // a new node, such as a section
  });
  while (current.childNodes.length > children.length) current.lastChild.remove();
}

async function update() {
  const main = document.querySelector("main");
  try {
    const response = await fetch(location.pathname);
    if (response.headers.has("Fedbucket-Document")) return location.reload(); // it needs its own content security policy
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const next = page.querySelector("main"); // an error may come as plain text
    if (next) patchNode(main, next);
    if (!response.ok || page.querySelector("script[data-pause]")) setTimeout(update, pause); // the page of a finished run has no such script
  } catch {
    main.insertAdjacentHTML("afterbegin", `<p class="missing" role="alert">${ended}</p>`);
  }
}

setTimeout(update, pause);

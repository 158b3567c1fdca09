// Brings the page up to date in place: a reload would close what its reader has opened, and lose the keyboard's focus.
"use strict";
const pause = 1000 * document.currentScript.dataset.pause;
const server = document.currentScript.dataset.server ?? "fedbucket watch";
const ended = `This page is no longer brought up to date: ${server} has ended.`;

function become(now, next) {
  if (now.isEqualNode(next)) return;
  if (next.nodeType === Node.TEXT_NODE) {
    now.data = next.data;
    return;
  }
  for (const { name } of [...now.attributes]) if (name !== "open") now.removeAttribute(name); // readers open and close
  for (const { name, value } of next.attributes) if (name !== "open") now.setAttribute(name, value);
  const children = [...next.childNodes];
  children.forEach((child, at) => {
    const there = now.childNodes[at];
    if (there?.nodeName === child.nodeName && there.id === child.id) become(there, child);
    else now.insertBefore(child, there ?? null); // a section, say, that was not there
  });
  while (now.childNodes.length > children.length) now.lastChild.remove();
}

async function update() {
  const main = document.querySelector("main");
  try {
    const answer = await fetch(location.pathname);
    if (answer.headers.has("Fedbucket-Document")) return location.reload(); // it needs its own content security policy
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    const next = page.querySelector("main"); // an error may come as plain text
    if (next) become(main, next);
    if (!answer.ok || page.querySelector("script")) setTimeout(update, pause); // the page of a finished run has no script
  } catch {
    main.insertAdjacentHTML("afterbegin", `<p class="missing" role="alert">${ended}</p>`);
  }
}

setTimeout(update, pause);

"use strict";
// Refuses a large file before it is sent.
for (const input of document.querySelectorAll("input[data-limit]")) {
  input.addEventListener("change", () => {
    const notice = document.getElementById("too-large");
    notice.hidden = !(input.files[0]?.size > Number(input.dataset.limit));
    input.setCustomValidity(notice.hidden ? "" : notice.textContent);
  });
}

// Browsers limit the length of a data URL, but not the size of a blob.
for (const link of document.querySelectorAll("a[download]")) {
  const text = atob(link.getAttribute("href").split(",")[1]);
  const bytes = new Uint8Array(text.length).map((_, at) => text.charCodeAt(at));
  link.href = URL.createObjectURL(new Blob([bytes], { type: "text/csv" }));
}

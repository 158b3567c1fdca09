"use strict";
// Refuses a large file before it is sent.
for (const input of document.querySelectorAll("input[data-limit]")) {
  input.addEventListener("change", () => {
    const limit = Number(input.dataset.limit);
    const message = `The console takes up to ${limit / 1e6} MB. The command fedbucket predict scores a file of any size.`;
    input.setCustomValidity(input.files[0]?.size > limit ? message : "");
    input.reportValidity();
  });
}

// Browsers limit the length of a data URL, but not the size of a blob.
for (const link of document.querySelectorAll("a[download]")) {
  const text = atob(link.getAttribute("href").split(",")[1]);
  const bytes = new Uint8Array(text.length).map((_, at) => text.charCodeAt(at));
  link.href = URL.createObjectURL(new Blob([bytes], { type: "text/csv" }));
}

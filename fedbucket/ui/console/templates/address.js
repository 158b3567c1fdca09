"use strict";
// Gives the page an address that a GET can open, so that Back and Reload never need to repeat a POST.
history.replaceState(null, "", document.currentScript.dataset.address + location.hash);

// A page from the browser's memory could show a past state, or a patient's values.
addEventListener("pageshow", (event) => event.persisted && location.reload());

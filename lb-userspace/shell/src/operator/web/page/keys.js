// Keyboard shortcuts, and the dialog that lists them.

const help = document.getElementById("help");
const search = document.getElementById("search");

const KEYS = {
  "/": () => {
    search.focus();
    search.select();
  },
  "?": () => help.showModal(),
};

document.getElementById("open-help").addEventListener("click", () => help.showModal());

document.addEventListener("keydown", (event) => {
  const isTyping = event.target.closest("input, select, dialog");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey || !(event.key in KEYS)) return;
  event.preventDefault();
  KEYS[event.key]();
});

// A blocking script, so that the first paint already has the saved theme.
document.documentElement.dataset.theme = localStorage.getItem("raftkv.theme") ?? "system";

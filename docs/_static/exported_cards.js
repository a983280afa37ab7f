// Fit the frame of each exported card to the height that the card reports (widgets/card_file.js).
window.addEventListener("message", ({ source, data }) => {
  for (const frame of document.querySelectorAll("iframe.exported-card")) {
    if (frame.contentWindow === source && data.agentbookHeight)
      frame.style.height = `${Math.ceil(data.agentbookHeight)}px`;
  }
});

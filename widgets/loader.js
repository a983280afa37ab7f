/**
 * The script of each widget in Jupyter. It loads the view's script and style from a model that widgets share
 * (`agentbook/notebook/widget_assets.py`). A saved notebook repeats this file for each widget, except for its JSDoc.
 */
/** @param {ab.Model} model */
async function load(model) {
  const assets = await model.widget_manager.get_model(model.get("assets").replace("IPY_MODEL_", ""));
  const bytes = Uint8Array.from(atob(assets.get("packed")), (letter) => letter.charCodeAt(0));
  const json = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"));
  const { script, style } = await new Response(json).json();
  const id = model.get("_anywidget_id");
  const sheet = document.getElementById(id) ?? document.head.appendChild(document.createElement("style"));
  Object.assign(sheet, { id, textContent: style });
  const url = URL.createObjectURL(new Blob([script], { type: "text/javascript" }));
  const module = await import(url);
  URL.revokeObjectURL(url);
  return module.default;
}

/**
 * A model from saved state has no comm. Its view would hide the static copy, and wait for a kernel forever.
 * @param {{ render(view: object): unknown }} widget @param {{ model: ab.Model }} view
 */
async function renderIfLive(widget, view) {
  const { comm } = await view.model.widget_manager.get_model(view.model.get("key"));
  if (comm) return widget.render(view);
}

/** @param {HTMLElement} el @param {unknown} error */
function showFailure(el, error) {
  const textContent = `The live view did not load (${error}). If it does not appear, run this cell again.`;
  el.append(Object.assign(document.createElement("p"), { className: "agentbook-run", role: "alert", textContent }));
}

export default () => {
  let loading, stop;
  return {
    /**
     * Return at once, because anywidget drops all messages of a widget that takes two seconds to initialize.
     * @param {{ model: ab.Model }} widget
     */
    initialize({ model }) {
      const missed = [];
      const hold = (message) => missed.push(message);
      model.on("msg:custom", hold);
      loading = load(model);
      const started = loading.then(
        (widget) => (stop = widget.initialize?.({ model, missed: missed.splice(0) })),
        () => model.send({ type: "no_assets" }),
      );
      started.finally(() => model.off("msg:custom", hold));
      return () => stop?.();
    },
    render: (view) =>
      loading.then((widget) => renderIfLive(widget, view)).catch((error) => showFailure(view.el, error)),
  };
};

// A waiting cell always shows its card. JupyterLab discards the outputs of a cell that is run again, including those
// still to come, so only the page can put the card back (docs/internals/notebook.md, A waiting cell's card).

export const WIDGET_VIEW = "application/vnd.jupyter.widget-view+json";

const PUT_BACK = "agentbook-put-back"; // marks such an output in its metadata

// The keys of the cards whose cells are waiting.
export const waitingCards = new Set();

// Return the document that JupyterLab or Notebook 7 shows. Other front ends do not expose one.
/** @param {ab.Model} model */
export function notebookOf(model) {
  const notebook = model.widget_manager?.context?.model;
  return notebook?.cells ? notebook : undefined;
}

// A model outlives its kernel, whose end may even precede this script. But the kernel's comms end with it.
/** @param {ab.Model} model */
export const hasLostKernel = (model) => !!notebookOf(model) && !model.widget_manager.kernel?.hasComm(model.get("key"));

/** @param {ab.Cell} cell */
const outputsIn = ({ outputs }) => Array.from({ length: outputs?.length ?? 0 }, (_, index) => outputs.get(index));

/** @param {ab.Cell} cell */
const hasOwnOutput = (cell) => outputsIn(cell).some(({ metadata }) => !metadata[PUT_BACK]);

// A queued cell counts as running. A cell whose outputs were cleared does not, and neither does one after a reload.
/** @param {ab.Cell} cell */
const isRunning = (cell) => cell.executionState === "running";

class WaitingCell {
  /** @param {ab.Model} model @param {ab.Notebook} notebook @param {ab.Waiting} wait */
  constructor(model, notebook, wait) {
    this.model = model;
    this.notebook = notebook;
    this.wait = wait;
    this.key = model.get("key");
    this.kernel = model.widget_manager.kernel;
    // A reloaded page may lack the cell because it was never saved.
    this.hasExisted = wait.session === this.kernel.clientId;
    this.above = [];
    this.isRerun = false;
    this.hasEnded = false;
    waitingCards.add(this.key);
    notebook.contentChanged.connect(this.checkSoon, this);
    this.kernel.statusChanged.connect(this.checkSoon, this);
    this.check();
  }

  // The signal comes in the middle of an action, such as running or moving a cell.
  checkSoon() {
    this.timer ??= window.setTimeout(() => {
      this.timer = undefined;
      this.check();
    });
  }

  end() {
    this.hasEnded = true;
    waitingCards.delete(this.key);
    this.kernel.statusChanged.disconnect(this.checkSoon, this);
    this.check();
  }

  check() {
    const cells = [...(this.notebook.cells ?? [])];
    if (this.hasEnded) this.takeAway(cells);
    else if (hasLostKernel(this.model) || !cells.length) this.end();
    else this.keepShown(cells);
  }

  /** @param {ab.Cell} cell */
  indexIn(cell) {
    return outputsIn(cell).findIndex(({ data }) => data[WIDGET_VIEW]?.model_id === this.key);
  }

  /** @param {ab.Cell[]} cells */
  keepShown(cells) {
    const cell = cells.find(({ id, outputs }) => id === this.wait.cell && outputs);
    if (!cell) return this.showElsewhere(cells);
    this.hasExisted = true;
    this.above = cells.slice(0, cells.indexOf(cell)).map(({ id }) => id);
    const showsQuestion = this.wait.is_spare && isRunning(cell) && hasOwnOutput(cell);
    if (showsQuestion || this.indexIn(cell) >= 0) return;
    const isEdited = cell.sharedModel.getSource().trim() !== this.wait.source.trim();
    if (isRunning(cell) && isEdited) this.abandon();
    this.isRerun ||= isRunning(cell);
    if (!cell.trusted) cell.outputs.clear(); // they come from the file, and this execution has replaced them
    this.putInto(cell);
  }

  // The kernel may not hear that the cell is gone, and a wait for a run in Python continues anyway.
  /** @param {ab.Cell[]} cells */
  showElsewhere(cells) {
    if (this.hasExisted) this.abandon();
    this.hasExisted = false;
    if (cells.some((cell) => this.indexIn(cell) >= 0)) return;
    const usable = cells.filter((cell) => cell.outputs && (cell.trusted || !cell.outputs.length));
    const nearest = usable.findLast(({ id }) => this.above.includes(id)) ?? usable.at(-1);
    if (nearest) this.putInto(nearest);
  }

  abandon() {
    this.model.send({ type: "abandoned", at: new Date().toISOString(), above: this.above });
  }

  /** @param {ab.Cell} cell */
  putInto(cell) {
    const view = { model_id: this.key, version_major: 2, version_minor: 0 };
    cell.trusted = true; // or JupyterLab would render no widget
    cell.outputs.add({ output_type: "display_data", data: { [WIDGET_VIEW]: view }, metadata: { [PUT_BACK]: true } });
    this.kernel.removeInputGuard?.(); // JupyterLab runs no cell while an input is pending, even if its box is lost
  }

  // The card stays until the rerun has an output, because the kernel drops the rerun if the wait ends with an error.
  /** @param {ab.Cell[]} cells */
  takeAway(cells) {
    for (const cell of cells) {
      const index = this.indexIn(cell);
      if (index < 0 || !cell.outputs.get(index).metadata[PUT_BACK]) continue;
      const belongsHere = cell.id === this.wait.cell && !this.wait.is_spare;
      if (belongsHere && this.isRerun && !hasOwnOutput(cell)) return;
      if (!belongsHere || this.isRerun) cell.outputs.remove(index);
    }
    this.notebook.contentChanged.disconnect(this.checkSoon, this);
  }
}

// Keep a card in its cell between the kernel's messages `waiting` and `waited`. Return a function that stops this.
/** @param {ab.Model} model @param {ab.Message[]} [missed] */
export function followWaits(model, missed = []) {
  const notebook = notebookOf(model);
  if (!notebook) return () => {};
  let cell;
  const end = () => {
    cell?.end();
    cell = undefined;
  };
  const hear = (message) => {
    if (message.type === "waiting" && !hasLostKernel(model)) cell ??= new WaitingCell(model, notebook, message);
    if (message.type === "waited") end();
  };
  model.on("msg:custom", hear);
  missed
    .filter(({ part }) => part === "cell")
    .slice(-1)
    .forEach(hear);
  return () => {
    model.off("msg:custom", hear);
    end();
  };
}

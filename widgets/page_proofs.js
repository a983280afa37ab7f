// The page's form that downloads the proof of a call.

import { make } from "./dom.js";
import { download, request } from "./page_client.js";

/** @param {string} run */
export function proofForm(run) {
  const id = encodeURIComponent(run);
  const calls = make("select", { "aria-label": "call to prove" });
  const form = make("form", {}, calls, make("button", {}, "Download proof"));
  const failure = make("p", { role: "alert" });
  const command = make("code", {}, "agentbook proof verify FILE --key KEY");
  const help = make(
    "p",
    {},
    "A proof shows one call and its outcome, and no other call. Anyone with this server's public key can check it offline: ",
    command,
  );
  const root = make("details", { class: "page-panel" }, make("summary", {}, "Proofs"), help, form, failure);
  const attempt = (action) => {
    failure.textContent = "";
    action().catch((problem) => (failure.textContent = `✗ ${problem.message}`));
  };
  // Listed each time the panel opens, because the run may have made more calls.
  const list = async () => {
    const found = await request(`page/runs/${id}/calls`);
    calls.replaceChildren();
    for (const [value, label] of found) calls.append(make("option", { value }, label));
  };
  root.addEventListener("toggle", () => root.open && attempt(list));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    attempt(() => download(`runs/${id}/proof${calls.value && `?call=${calls.value}`}`));
  });
  return root;
}

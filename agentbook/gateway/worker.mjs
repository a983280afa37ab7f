// A durable agent loop for Node 26 or later, over agentbook's bridge (reference/gateway.md, The bridge). Copy it, and change it.
import { setTimeout as sleep } from "node:timers/promises";

class Refused extends Error {}
const wellFormed = (_, value) => (typeof value === "string" ? value.toWellFormed() : value);
const described = (error) => ({ type: error?.name || "Error", message: String(error?.message ?? error) });
const statusOf = (error) => [error?.status, error?.statusCode, error?.response?.status].find(Number.isInteger) ?? 0;

/** Throw this in a tool if it has had no effect. After most other errors, a repetition needs an approval. */
export class ToolError extends Error {
  name = "ToolError";
}

/** Return true if a service has turned the request away, or was not reached. */
function isRejected(error) {
  const status = statusOf(error),
    headers = error?.headers ?? error?.response?.headers;
  if (status === 503 || status === 529) return Boolean(headers?.get?.("retry-after") ?? headers?.["retry-after"]);
  if (status) return [501, 505].includes(status) || (status >= 400 && status < 500 && ![408, 409].includes(status));
  return ["ECONNREFUSED", "ENOTFOUND"].includes(error?.cause?.code ?? error?.code);
}

/** Return true if an error, or any error that it wraps, is a timeout or a lost connection: the outcome is then unknown. */
function isLost(error, seen = new Set()) {
  if (!(error instanceof Object) || seen.has(error)) return false;
  seen.add(error);
  if (
    /Timeout|Abort|ABORT|TIMEOUT|ETIMEDOUT|ECONNRESET|EPIPE|SOCKET|LENGTH_MISMATCH|PREMATURE_CLOSE/.test([
      error.name,
      error.constructor?.name,
      error.code,
    ])
  )
    return true;
  if (error.killed === true || typeof error.signal === "string") return true; // a child process
  if (statusOf(error) >= 500 && statusOf(error) < 600 && !isRejected(error)) return true;
  return [error.cause, error.errors].flat().some((inner) => isLost(inner, seen));
}

/** Execute the runs of `agents` forever, one turn at a time. Call it several times for concurrency. */
export async function work({ url, token, agents }) {
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };

  // The whole protocol. 2xx: continue. 4xx: drop the task. Anything else, or no response: retry the request.
  async function send(method, path, value) {
    const address = new URL(`${url.replace(/\/$/, "")}/tasks/${path}`),
      body = JSON.stringify(value, wellFormed);
    for (let pause = 25; ; pause = Math.min(2 * pause, 1000)) {
      const [status, text] = await fetch(address, { method, headers, body, signal: AbortSignal.timeout(60_000) })
        .then(async (answer) => [answer.status, await answer.text()])
        .catch((error) => [0, error.cause?.message ?? error.message]);
      if (status >= 200 && status < 300) return text ? JSON.parse(text) : null;
      if (status >= 400 && status < 500)
        throw Object.assign(new Refused(text), { status }, await new Response(text).json().catch(() => null));
      if (pause === 800) console.error(`waiting for ${url}: ${text}`);
      await sleep(pause * (0.5 + Math.random()));
    }
  }

  console.error(`polling ${url} for runs of ${Object.keys(agents).join(", ")}`);
  for (;;) {
    const task = await send("POST", "poll?wait=30s", { agents: Object.keys(agents) });
    if (!task) continue;
    const ask = (method, path, value) => send(method, `${task.id}/${path}`, value),
      over = new AbortController();
    let text = "";
    (async () => {
      // Heartbeats extend the lease and carry the model's text. A rejected one aborts the model and the tools.
      for (let last = performance.now(); await sleep(50, true, { signal: over.signal });) {
        if (!text && performance.now() - last < task.heartbeat * 1000) continue;
        const piece = [...text].slice(0, 10_000).join("");
        [text, last] = [text.slice(piece.length), performance.now()];
        await ask("POST", "heartbeat", { text: piece });
      }
    })().catch((error) => over.abort(error));
    await turn(task, agents[task.agent], ask, (more) => (text += more), over.signal)
      .catch((error) => {
        if (error instanceof Refused && ![400, 413, 422].includes(error.status)) throw error;
        return ask("POST", "pause", { error: described(error) }); // a bug in the worker: the run halts until it is fixed
      })
      .catch(({ status, detail, message }) =>
        console.error(status === 409 && detail ? detail : `dropped run ${task.run}: ${detail ?? message}`),
      );
    over.abort();
  }
}

// One model response (call 0) and its tool calls. After a crash, this function is replayed from the start.
async function turn(task, { model, name: modelName, tools = {} }, ask, say, signal) {
  const messages = task.state?.messages ?? [{ role: "user", content: task.input }];
  const hear = (inputs) =>
    messages.push(...inputs.map(({ content, mode }) => ({ role: "user", content, source: mode })));
  async function join(n, ...modes) {
    for (const mode of modes) hear(await ask("POST", "inputs", { mode, n }));
  }
  async function obey(n, instruction, run) {
    if (instruction.do !== "run") return instruction.result;
    const result = await run();
    if (result) await ask("PUT", `calls/${n}/result`, result);
    return result;
  }

  hear(task.inputs);
  await join(0, "steer", ...(messages.at(-1).role === "assistant" ? ["follow_up"] : []));
  const { output: reply } = await obey(
    0,
    await ask("PUT", "calls/0/model", { request: messages, model: modelName }),
    async () => ({ output: await model({ messages, tools, signal }, say), model: modelName }),
  );
  const { text, tool_calls: calls = [], provider } = reply;
  messages.push({ role: "assistant", text, tool_calls: calls, provider });

  if (!calls.length) {
    await join(1, "steer", "follow_up");
    const answered = messages.at(-1).role === "assistant";
    if (answered && !task.conversation) return ask("POST", "complete", { output: text, state: { messages } });
    return ask("POST", "continue", { state: { messages }, answer: text, until_input: answered });
  }

  const unknown = { replay: "safe", run: () => Promise.reject(new Error(`the tools are: ${Object.keys(tools)}`)) };
  const used = calls.map(({ name }) => (Object.hasOwn(tools, name) ? tools[name] : unknown));
  // A key function that returns nothing gives an empty key, which the gateway answers with an error for the model.
  const wanted = used.map(({ replay, approve, on_unknown, once }, i) => ({
    ...calls[i],
    replay,
    approve,
    on_unknown,
    once: once && (once(calls[i].input ?? {}) ?? ""),
  }));
  async function runTool(i, { key, partial }) {
    const tool = used[i];
    let pieces = partial.length;
    const emit = (output) => ask("PUT", `calls/${1 + i}/partial/${pieces++}`, { output });
    try {
      return { output: await tool.run(calls[i].input ?? {}, { key, emit, signal }) };
    } catch (error) {
      if (error instanceof Refused) throw error;
      if (tool.replay === "safe") return { error: described(error) };
      if (tool.failed_on?.(error) || (isRejected(error) && !isLost(error)))
        return { error: { ...described(error), failed: true } };
      if (!isLost(error) && (tool.on_unknown !== "halt" || error instanceof ToolError))
        return { error: described(error) };
      return tool.on_unknown === "halt" ? null : { interrupted: { cause: String(error) } };
    }
  }
  let instructions, results;
  do {
    instructions = await ask("PUT", "calls/1/tools", wanted);
    results = await Promise.all(
      instructions.map((instruction, i) => obey(1 + i, instruction, () => runTool(i, instruction))),
    );
    if (results.includes(null)) return ask("POST", "pause", { delay: 0 }); // the replay finds the open call, and halts the run
  } while (instructions.some((instruction) => instruction.do === "wait"));
  messages.push(...calls.map(({ id, name }, i) => ({ role: "tool", call_id: id, name, ...results[i] })));
  return ask("POST", "continue", { state: { messages } });
}

// billing.py for the JavaScript worker: the same model and tools, and every start counted in the same ledger.
import { appendFileSync } from "node:fs";
import { work } from "../../../agentbook/gateway/worker.mjs";

const { GATEWAY, TOKEN, LEDGER, BULK = 0 } = process.env;
const CALLS = [
  ["search", { customer: "ada" }],
  ["refund", { order: 42 }],
  ["notify", { text: "done" }],
];

const note = (kind, name, key) => appendFileSync(LEDGER, `${JSON.stringify({ kind, name, key, pid: process.pid })}\n`);

async function model({ messages }) {
  const replies = messages.filter(({ role }) => role === "assistant").length;
  note("model", "clerk", `${messages[0].content} ${replies}`);
  if (replies < CALLS.length) {
    const [name, input] = CALLS[replies];
    return { tool_calls: [{ id: `call-${replies}`, name, input }] };
  }
  return {
    text: messages.some((each) => each.interrupted) ? "the refund may have happened; told" : "refunded and told",
  };
}

const tool = (name, replay, output) => ({
  [name]: {
    replay,
    async run(_, { key }) {
      note("tool", name, key.slice(key.indexOf("order-")));
      return output + ".".repeat(BULK);
    },
  },
});

const tools = {
  ...tool("search", "safe", "42"),
  ...tool("refund", "unsafe", "refunded"),
  ...tool("notify", "safe", "sent"),
};
process.stdin.on("end", () => process.exit()).resume(); // it does not outlive its test
await work({ url: GATEWAY, token: TOKEN, agents: { billing: { model, tools } } });

// AG-UI's own client for tests/live/gateway/test_agui.py: a line of JSON in for each request, lines of JSON out.
import { createInterface } from "node:readline";
import { HttpAgent } from "@ag-ui/client";

const print = (line) => console.log(JSON.stringify(line));
const tabs = new Map();

for await (const line of createInterface({ input: process.stdin })) {
  const { tab, url, token, threadId, say, keep, add, resume, forwardedProps, tools } = JSON.parse(line);
  if (!tabs.has(tab)) tabs.set(tab, new HttpAgent({ url, threadId }));
  const agent = Object.assign(tabs.get(tab), { url, headers: { Authorization: `Bearer ${token}` } });
  if (keep !== undefined) agent.setMessages(agent.messages.slice(0, keep));
  for (const message of add ?? []) agent.addMessage({ id: crypto.randomUUID(), ...message });
  if (say) agent.addMessage({ id: crypto.randomUUID(), role: "user", content: say });
  const error = await agent
    .runAgent({ resume, forwardedProps, tools }, { onEvent: ({ event }) => print({ event }) })
    .then(() => null, String);
  print({ error, messages: agent.messages, interrupts: agent.pendingInterrupts });
}

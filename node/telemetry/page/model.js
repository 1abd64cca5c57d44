// Chat and export on the dashboard. The model is loaded only when the user asks for it.

import { call, openChat } from "./chat.js";
import { byId, say } from "./dom.js";

function onClick(button, meanwhile, work) {
  const label = button.textContent;
  button.addEventListener("click", async () => {
    say(button, meanwhile).disabled = true;
    say(byId("problem"), "");
    await work().catch((error) => say(byId("problem"), error.message));
    say(button, label).disabled = false;
  });
}

const answered = ({ height }) => say(byId("chat-title"), `Chat with checkpoint ${height}`);

onClick(byId("open"), "Verifying and loading …", async () => {
  const model = await openChat({ answered });
  if (!model) return;
  answered(model.shoal);
  for (const part of ["closed", "talk", "ask", "new"]) byId(part).toggleAttribute("hidden");
  byId("question").focus();
});

onClick(byId("export"), "Exporting …", async () => {
  const { lines } = await (await call("export", {})).json();
  say(byId("exported"), lines.join("\n"));
});

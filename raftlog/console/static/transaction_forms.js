// The dialog that aborts a transaction.

import { act } from "./action.js";
import { button } from "./controls.js";

export function abortButton(view, refresh, what, wish) {
  const ask = () => act(view, { action: "abort-transaction", title: `Abort ${what}?`, does: "Abort the transaction", wish: () => wish, done: refresh });
  return button("Abort…", ask, { class: "small" });
}

export const abortOf = (topic, { id, partition, producer_id, epoch }) => (id === null ? { topic, partition, producer_id, epoch } : { id });

// The dialog that all actions (raftlog/console/actions) share. It shows the input fields, a preview of the effect,
// the equivalent shell command, and the button that runs the action.

import { ask } from "./api.js";
import { copyable, dialog, inlineCommand, sentence, tell } from "./controls.js";
import { h, update } from "./dom.js";

const RETRY_MS = 2000;
const INVALID = 400;
const OUTCOME_UNKNOWN = 504;

/**
 * Opens the dialog for an action. `settings` has these properties:
 *
 * action: The action's name in action_routes.py.
 * title: The dialog's title.
 * does: The label of the confirm button.
 * fields: Elements that contain named inputs.
 * wish: (input values by name) => the action's request body. Passwords are added only when the action is run.
 * dress: A callback (values, inputs) that shows or hides the fields that depend on other fields.
 * details: (the plan's rows) => the element that shows them.
 * done: A callback that gets the request body after the action has succeeded, unless the user has left the page.
 */
export function act(view, settings) {
  new ActionDialog(view, settings);
}

class ActionDialog {
  constructor(view, { action, title, does, fields = [], wish = (values) => values, dress = () => {}, details = () => null, done = () => {} }) {
    Object.assign(this, { view, action, wish, dress, details, done });
    this.found = null; // { plan, seal, wish } for the current input
    this.problem = ""; // why there is no plan for the current input
    this.failure = ""; // why running the action failed
    this.doubt = ""; // why it is unknown whether the action was run
    this.planning = null;
    const onchange = (event) => event.target.matches("select") && this.change(); // automation sends a list no input event
    this.fields = h("fieldset", { class: "inputs", oninput: () => this.change(), onchange }, fields);
    this.shown = h("div", { class: "plan" });
    this.typed = h("input", { autocomplete: "off", autocapitalize: "off", spellcheck: "false", oninput: () => this.show() });
    this.question = h("span");
    this.confirmation = h("label", { class: "field confirmation", hidden: true }, this.question, this.typed);
    this.cancel = h("button", { type: "button", onclick: () => this.element.close() }, view.mayWrite ? "Cancel" : "Close");
    // Ignore the second click of a double click: the first may have opened this dialog under the pointer.
    this.go = h("button", { class: "main", hidden: !view.mayWrite, onclick: (event) => event.detail > 1 && event.preventDefault() }, does);
    this.form = h(
      "form",
      { class: "action", onsubmit: (event) => this.submit(event), onkeydown: (event) => this.press(event) },
      this.fields,
      h("div", { class: "outcome" }, this.shown, this.confirmation, h("div", { class: "buttons" }, this.cancel, this.go)),
    );
    this.element = dialog(view, title, this.form);
    this.change();
    (this.inputs.find((each) => each.autofocus) ?? this.inputs.find((each) => each.checkVisibility()) ?? this.cancel).focus();
  }

  get inputs() {
    return [...this.fields.elements].filter((each) => each.name);
  }

  /** Returns the values of the password inputs if `arePasswords` is true, and otherwise of all other inputs. */
  values(arePasswords = false) {
    const chosen = this.inputs.filter((each) => (each.type === "password") === arePasswords);
    return Object.fromEntries(chosen.map((each) => [each.name, each.type === "checkbox" ? each.checked : each.value]));
  }

  change() {
    this.failure = "";
    this.dress(this.values(), this.fields.elements);
    const input = JSON.stringify(this.values());
    // A password is not part of the plan, and so does not replace the one that the user has seen.
    if (input === this.input) return this.show();
    this.input = input;
    this.plan();
  }

  /** Requests the action's plan, one request at a time, until the plan matches the current input. */
  plan() {
    this.isStale = true;
    this.planning ??= (async () => {
      await null; // yield, so that `this.planning` is assigned before this function can reset it
      clearTimeout(this.timer);
      let mayPass = false; // whether what prevents the action can end without new input
      while (this.isStale && this.element.open) {
        this.isStale = false;
        const { input } = this;
        const wish = this.wish(this.values());
        const lacking = this.inputs.find((each) => each.type !== "password" && each.validity.valueMissing);
        try {
          this.found = lacking ? null : { ...(await this.view.post(`plan/${this.action}`, wish)), wish, input };
          this.problem = lacking ? "Fill in the required fields to see the command." : "";
          mayPass = Boolean(this.found?.plan.obstacle);
        } catch (error) {
          [this.found, this.problem] = [null, error.message];
          mayPass = error.status !== INVALID;
        }
        this.show();
      }
      this.planning = null;
      if (mayPass && this.element.open && this.element.isConnected) this.timer = setTimeout(() => this.plan(), RETRY_MS);
    })();
    this.show();
    return this.planning;
  }

  show() {
    const plan = this.found?.plan;
    const isFixed = !this.inputs.length; // without inputs the user cannot fix a problem, so it is a failure
    const failure = this.failure || (isFixed && this.problem);
    update(
      this.shown,
      plan?.says && h("p", {}, plan.says),
      plan?.rows.length > 0 && this.details(plan.rows),
      h("ul", { class: "warnings", "aria-live": "polite" }, plan?.warnings.map((each) => h("li", {}, h("strong", {}, "Warning: "), `${each}.`))),
      plan?.obstacle && h("p", { class: "obstacle", role: "status" }, plan.obstacle),
      plan && !this.view.mayWrite && onlyReads(),
      plan ? copyable(plan.command) : !failure && h("p", { class: "pending", "aria-live": "polite" }, h("span", {}, sentence(this.problem || "Checking…"))),
      failure && h("p", { class: "failure", role: "alert" }, sentence(failure)),
      this.doubt && h("p", { class: "failure", role: "alert" }, this.doubt),
      this.isSending && h("p", { class: "muted", role: "status" }, progress(plan, Date.now() - this.sentAt)),
    );
    this.shown.setAttribute("aria-busy", `${Boolean(plan) && this.found.input !== this.input}`);
    const asks = (this.view.mayWrite && plan?.asks) || "";
    const isNew = asks && this.confirmation.hidden;
    this.confirmation.hidden = !asks;
    update(this.question, "Type ", h("strong", {}, asks), " to confirm");
    if (isNew && isFixed) this.typed.focus();
    this.go.className = plan?.destroys ? "danger" : "main";
    this.go.disabled = (isFixed && !plan) || Boolean(this.isOver || plan?.obstacle || (asks && this.typed.value !== asks));
    this.go.setAttribute("aria-busy", `${Boolean(this.isRunning)}`);
  }

  /**
   * Handles the Enter key. In a text area it inserts a newline, so Ctrl-Enter submits. An auto-repeated Enter never
   * submits, because the same key press may have opened the dialog.
   */
  press(event) {
    if (event.key !== "Enter") return;
    const isForced = event.ctrlKey || event.metaKey;
    if (event.repeat && (isForced || !event.target.matches("textarea"))) event.preventDefault();
    else if (isForced && !this.go.disabled) this.form.requestSubmit();
  }

  async submit(event) {
    event.preventDefault();
    if (this.isRunning || !this.view.mayWrite) return;
    this.isRunning = true;
    try {
      const seen = this.found;
      await this.planning;
      if (!this.found) this.failure = this.problem;
      // The user may press Enter before the plan for the latest input has arrived.
      else if (this.found === seen || (this.found.input !== seen?.input && isHarmless(this.found.plan))) await this.run();
    } finally {
      this.isRunning = false;
      this.show();
    }
  }

  async run() {
    const { seal, wish } = this.found;
    const { again, ...passwords } = this.values(true);
    if (!this.element.open) return;
    if (again !== passwords.password) return void (this.failure = "The passwords do not match.");
    [this.isSending, this.sentAt, this.failure] = [true, Date.now(), ""];
    const ticking = setInterval(() => this.show(), 1000);
    this.show();
    try {
      // This request is not aborted when the user leaves the page. Its outcome is then shown on the next page.
      const { said } = await ask(`do/${this.action}`, { query: { seal, typed: this.typed.value }, body: passwords });
      this.element.close();
      tell(said);
      if (!this.view.signal.aborted) await this.done(wish);
      if (document.activeElement === document.body) this.view.main.focus({ preventScroll: true }); // the button that opened the dialog is gone
    } catch (error) {
      this.fail(error);
    } finally {
      this.isSending = false;
      clearInterval(ticking);
      dispatchEvent(new Event("renewed"));
    }
  }

  fail({ status, message }) {
    const isUnknown = !status || status === OUTCOME_UNKNOWN;
    const doubt = `This may have been done, because there was no response: ${message.replace(/\.$/, "")}.`;
    if (!this.element.open || !this.element.isConnected) return tell(isUnknown ? doubt : message, true);
    if (!isUnknown) {
      this.failure = message;
      this.isOver = Boolean(this.doubt);
      return void (this.isOver || this.plan());
    }
    // A new plan could repeat the change. The server applies this one only once, so asking it again is safe.
    this.fields.disabled = true;
    this.isOver = status === OUTCOME_UNKNOWN;
    this.doubt = `${doubt} ${this.isOver ? "Check the result before you try again." : "Confirm again to get the outcome. It will not be done twice."}`;
  }
}

/** Returns whether a plan may run unseen, when the user pressed Enter before the plan arrived. */
const isHarmless = (plan) => !plan.destroys && !plan.warnings.length && !plan.obstacle;

function progress(plan, ms) {
  const waited = ms < 1000 ? "" : ` (${Math.floor(ms / 1000)} s)`;
  return `Working${waited}…${plan?.takes_point ? " If the cluster has an archive, a restore point is taken first." : ""}`;
}

const onlyReads = () =>
  h("p", { class: "note" }, "This console is read-only. Start it with ", inlineCommand("raftlog console --write"), ", or run this command:");

/** Wraps an input with its label and an optional hint below it. */
export const field = (label, input, hint = "") => h("label", { class: "field" }, h("span", {}, label), input, hint && h("small", {}, hint));

/** Creates a single-line text input. `settings` holds additional attributes. */
export const text = (name, settings = {}) => h("input", { name, autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...settings });

/** Creates a drop-down list. `choices` is a list of [value, label] pairs. */
export const choice = (name, choices, value = choices[0][0]) => h("select", { name, value }, choices.map(([each, says]) => h("option", { value: each }, says)));

export const check = (name, label, checked = false) => h("label", { class: "check" }, h("input", { type: "checkbox", name, checked }), label);

/** Lays out fields side by side. */
export const row = (...fields) => h("div", { class: "row" }, fields);

/** Shows or hides an input and its label. A hidden input is disabled, so that it is not required. */
export function reveal(input, isShown) {
  input.closest("label").hidden = input.disabled = !isShown;
}

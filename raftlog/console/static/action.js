// The dialog of every action (raftlog/console/actions): its fields, what it would do and by which command, and
// the button that does it.

import { ask } from "./api.js";
import { copyable, dialog, tell } from "./controls.js";
import { h, update } from "./dom.js";

/**
 * Opens the dialog of an action.
 *
 * action: its name in acting.py. title: of the dialog. does: the text of its button.
 * fields: elements with named inputs.
 * wish: (the inputs' values by name) => the action's fields. Passwords are added only when it is run.
 * dress: (values, inputs) => shows and hides fields that depend on others.
 * done: (wish) => called afterwards, unless the page was left.
 */
export function act(view, settings) {
  new ActionDialog(view, settings);
}

class ActionDialog {
  constructor(view, { action, title, does, fields = [], wish = (values) => values, dress = () => {}, done = () => {} }) {
    Object.assign(this, { view, action, wish, dress, done });
    this.found = null; // { plan, seal, wish } of what the fields say
    this.problem = ""; // why there is none
    this.failure = ""; // why it was not done
    this.planning = null;
    this.fields = h("fieldset", { class: "inputs", oninput: () => this.change() }, fields);
    this.shown = h("div", { class: "plan" });
    this.typed = h("input", { autocomplete: "off", autocapitalize: "off", spellcheck: "false", oninput: () => this.show() });
    this.question = h("span");
    this.confirmation = h("label", { class: "field confirmation", hidden: true }, this.question, this.typed);
    this.cancel = h("button", { type: "button", onclick: () => this.element.close() }, view.mayWrite ? "Cancel" : "Close");
    // It may appear below the second half of the double click that has opened the dialog.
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

  /** The values of the passwords, or of all other inputs. */
  values(arePasswords = false) {
    const chosen = this.inputs.filter((each) => (each.type === "password") === arePasswords);
    return Object.fromEntries(chosen.map((each) => [each.name, each.type === "checkbox" ? each.checked : each.value]));
  }

  change() {
    this.failure = "";
    this.dress(this.values(), this.fields.elements);
    this.plan();
  }

  /** Asks for the plan, one request at a time, until it is that of what the fields say. */
  plan() {
    this.isStale = true;
    this.planning ??= (async () => {
      await null; // so that `planning` is known
      while (this.isStale && this.element.open) {
        this.isStale = false;
        const wish = this.wish(this.values());
        const lacking = this.inputs.find((each) => each.type !== "password" && each.validity.valueMissing);
        try {
          this.found = lacking ? null : { ...(await this.view.post(`plan/${this.action}`, wish)), wish };
          this.problem = lacking ? "The command appears here." : "";
        } catch (error) {
          [this.found, this.problem] = [null, error.message];
        }
        this.show();
      }
      this.planning = null;
    })();
    this.show();
    return this.planning;
  }

  show() {
    const plan = this.found?.plan;
    const isFixed = !this.inputs.length; // so a problem is nothing that more typing mends
    const failure = this.failure || (isFixed && this.problem);
    update(
      this.shown,
      plan?.says && h("p", {}, plan.says),
      h("ul", { class: "warnings", "aria-live": "polite" }, plan?.warnings.map((each) => h("li", {}, h("strong", {}, "Careful: "), `${each}.`))),
      plan && !this.view.mayWrite && onlyReads(),
      plan ? copyable(plan.command) : !failure && h("p", { class: "pending", "aria-live": "polite" }, this.problem || "Looking…"),
      failure && h("p", { class: "failure", role: "alert" }, failure),
    );
    const asks = (this.view.mayWrite && plan?.asks) || "";
    const isNew = asks && this.confirmation.hidden;
    this.confirmation.hidden = !asks;
    update(this.question, "Type ", h("strong", {}, asks), " to confirm");
    if (isNew && isFixed) this.typed.focus();
    this.go.className = plan?.destroys ? "danger" : "main";
    this.go.disabled = (isFixed && !plan) || Boolean(asks && this.typed.value !== asks);
    this.go.setAttribute("aria-busy", `${Boolean(this.isRunning)}`);
  }

  /** Enter is a new line in a text area, so Ctrl-Enter submits there. One that is held down may have opened the dialog, and submits nothing. */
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
      const seen = this.found?.seal;
      await this.planning;
      if (!this.found) this.failure = this.problem;
      else if (this.found.seal === seen || isHarmless(this.found.plan)) await this.run();
    } finally {
      this.isRunning = false;
      this.show();
    }
  }

  async run() {
    const { seal, wish } = this.found;
    const { again, ...passwords } = this.values(true);
    if (!this.element.open) return;
    if (again !== passwords.password) return void (this.failure = "The two passwords differ.");
    this.show();
    try {
      // It goes on when the page is left, and so its outcome is told on the next one.
      const { said } = await ask(`do/${this.action}`, { query: { seal, typed: this.typed.value }, body: { ...wish, ...passwords } });
      this.element.close();
      tell(said);
      if (!this.view.signal.aborted) await this.done(wish);
      if (document.activeElement === document.body) this.view.main.focus({ preventScroll: true }); // its button is gone
    } catch (error) {
      if (!this.element.open || !this.element.isConnected) return tell(error.message, true);
      this.failure = error.message;
      this.plan();
    } finally {
      dispatchEvent(new Event("renewed"));
    }
  }
}

/** Who presses Enter faster than the plan comes need not press it again for such a one. */
const isHarmless = (plan) => !plan.destroys && !plan.warnings.length;

export const onlyReads = () =>
  h("p", { class: "note" }, "This console only reads. ", h("code", {}, "raftlog console --write"), " can do it, or this command:");

/** An input with its label, and a hint below it. */
export const field = (label, input, hint = "") => h("label", { class: "field" }, h("span", {}, label), input, hint && h("small", {}, hint));

/** An input for one line. settings: more attributes. */
export const text = (name, settings = {}) => h("input", { name, autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...settings });

/** choices: [value, text] each. */
export const choice = (name, choices, value = choices[0][0]) => h("select", { name, value }, choices.map(([each, says]) => h("option", { value: each }, says)));

export const check = (name, label, checked = false) => h("label", { class: "check" }, h("input", { type: "checkbox", name, checked }), label);

/** Fields side by side. */
export const row = (...fields) => h("div", { class: "row" }, fields);

/** Shows an input with its label, or hides it; a hidden one is not required. */
export function reveal(input, isShown) {
  input.closest("label").hidden = input.disabled = !isShown;
}

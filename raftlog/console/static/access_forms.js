// The dialogs that change users, permissions and quotas.

import { act, check, choice, field, reveal, row, text } from "./action.js";
import { h } from "./dom.js";

// -- users ---------------------------------------------------------------------------------------------------

/** Returns the password fields. A read-only console does not show them. */
const passwords = (view) =>
  view.mayWrite && row([["password", "Password"], ["again", "Repeat password"]].map(([name, label]) =>
    field(label, h("input", { type: "password", name, required: true, autocomplete: "new-password" }))));

export function addUser(view, done) {
  act(view, { action: "add-user", title: "New user", does: "Add the user", done, fields: [field("Name", text("user", { required: true })), passwords(view)] });
}

export function setPassword(view, done, user) {
  act(view, { action: "set-password", title: `New password for ${user}`, does: "Change the password", done, fields: [passwords(view)], wish: () => ({ user }) });
}

export function removeUser(view, done, user) {
  act(view, { action: "remove-user", title: `Remove ${user}?`, does: "Remove the user", done, wish: () => ({ user }) });
}

// -- permissions ---------------------------------------------------------------------------------------------

/** The operations that apply to each resource type. Must match raftlog/security/acl_syntax.py. */
export const OPERATIONS = {
  "topic": ["read", "write", "create", "delete", "alter", "describe", "describe-configs", "alter-configs", "all"],
  "group": ["read", "delete", "describe", "describe-configs", "alter-configs", "all"],
  "transactional-id": ["write", "describe", "all"],
  "cluster": ["create", "alter", "describe", "cluster-action", "describe-configs", "alter-configs", "idempotent-write", "all"],
};
const EVERY = [...new Set(Object.values(OPERATIONS).flat().filter((each) => each !== "all")), "all"];

export function addPermission(view, done) {
  const hasName = ({ resource, which }) => resource !== "cluster" && which !== "all";
  act(view, {
    action: "add-permission", title: "New permission", does: "Add the permission", done,
    fields: [
      row(
        field("User", text("user", { required: true, placeholder: 'a user name, or "everybody"' })),
        field("Permission", choice("permission", [["allow", "allow"], ["deny", "deny"]])),
      ),
      row(
        field("Resource", choice("resource", Object.keys(OPERATIONS).map((each) => [each, each]))),
        field("Match", choice("which", [["named", "exact name"], ["prefix", "name prefix"], ["all", "all"]])),
        field("Name", text("name", { required: true })),
      ),
      h("fieldset", { class: "checks" }, h("legend", {}, "Operations"), EVERY.map((each) => check(each, each))),
      field("Client address", text("host", { placeholder: "any" })),
    ],
    dress: (values, inputs) => {
      reveal(inputs.which, values.resource !== "cluster");
      reveal(inputs.namedItem("name"), hasName(values));
      for (const each of EVERY) reveal(inputs[each], OPERATIONS[values.resource].includes(each));
    },
    wish: (values) => ({
      permission: values.permission,
      user: values.user,
      operations: OPERATIONS[values.resource].filter((each) => values[each]).join(","),
      resource: values.resource !== "cluster" && values.which === "all" ? `${values.resource}s` : values.resource,
      name: hasName(values) ? values.name : "",
      prefix: hasName(values) && values.which === "prefix",
      host: values.host.trim(),
    }),
  });
}

export function removePermission(view, done, sentence) {
  act(view, { action: "remove-permission", title: `Remove “${sentence}”?`, does: "Remove the permission", done, wish: () => ({ sentence }) });
}

// -- quotas --------------------------------------------------------------------------------------------------

export const LIMITS = [
  { name: "producer_byte_rate", label: "Writes", unit: "/s", hint: "per second, such as 10MB" },
  { name: "consumer_byte_rate", label: "Reads", unit: "/s", hint: "per second, such as 1GiB" },
  { name: "request_percentage", label: "Request time", unit: "%", hint: "percent of a broker's time" },
];

/** Opens the dialog that edits `quota`, or creates a new quota if it is null. */
export function setQuota(view, done, quota = null) {
  const who = (name, label, first) => row(
    field(label, choice(`which_${name}`, [["one", "by name"], ["each", "each one separately"], ["any", "any"]], first)),
    field("Name", text(name, { required: true, autofocus: first === "one", "aria-label": `${label}: name` })),
  );
  const whose = (values, name) => (quota ? quota[name] : { one: values[name], each: "", any: null }[values[`which_${name}`]]);
  act(view, {
    action: "set-quota", title: quota ? `Quota for ${said(quota)}` : "New quota", does: "Set the quota", done,
    fields: [
      !quota && [who("user", "User", "one"), who("client_id", "Client id", "any")],
      row(LIMITS.map(({ name, label, hint }) => field(label, text(name, { value: quota?.limits[name] ?? "", placeholder: "no limit" }), hint))),
    ],
    dress: (values, inputs) => quota || ["user", "client_id"].forEach((name) => reveal(inputs[name], values[`which_${name}`] === "one")),
    wish: (values) => ({
      user: whose(values, "user"),
      client_id: whose(values, "client_id"),
      limits: Object.fromEntries(LIMITS.filter(({ name }) => values[name] || name in (quota?.limits ?? {})).map(({ name }) => [name, values[name]])),
    }),
  });
}

export function removeQuota(view, done, quota) {
  const { user, client_id } = quota;
  act(view, { action: "remove-quota", title: `Remove the quota for ${said(quota)}?`, does: "Remove the quota", done, wish: () => ({ user, client_id }) });
}

const said = ({ user, client_id }) =>
  [[user, "user"], [client_id, "client id"]].filter(([name]) => name !== null).map(([name, kind]) => (name ? `${kind} ${name}` : `each ${kind}`)).join(" with ");

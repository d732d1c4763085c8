// The Access page: users, permissions (ACLs) and quotas.

import { addPermission, addUser, LIMITS, removePermission, removeQuota, removeUser, setPassword, setQuota } from "../access_forms.js";
import { button, link, tabs } from "../controls.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { List } from "../table.js";

const small = (text, label, open) => button(`${text}…`, open, { class: "small", "aria-label": `${text}: ${label}` });
const buttons = (...some) => h("span", { class: "buttons" }, some);
const muted = (text) => h("span", { class: "muted" }, text);
/** Renders a name. Quotes show the spaces at its ends, without which it would look like another name. */
const name = (text) => h("strong", { class: "long exact" }, text === text.trim() ? text : `“${text}”`);

const KINDS = {
  users: {
    name: "Users", what: "user", sort: "name", add: ["New user…", addUser], empty: "No users have been added yet.",
    says: ({ login, tls }) => `${login === "required" ? "Clients must log in." : "Logins are optional, so clients can connect without one."} TLS is ${tls}.`,
    columns: (view, done) => [
      { name: "name", label: "User", sorts: true, cell: (user) => [name(user.name), user.is_me && muted(" (you)"), user.is_super && h("span", { class: "badge warn" }, "super user")] },
      { name: "permissions", label: "Permissions", right: true, sorts: true, cell: (user) => h("a", { href: link("/access", { of: "permissions", user: user.name }) }, count(user.permissions)) },
      { label: "", right: true, cell: (user) => buttons(small("Password", user.name, () => setPassword(view, done, user.name)), small("Remove", user.name, () => removeUser(view, done, user.name))) },
    ],
  },
  permissions: {
    name: "Permissions", what: "permission", sort: "user", add: ["New permission…", addPermission], empty: "No permissions are defined, so all users have full access.",
    says: ({ counts, super_users }) => counts.permissions > 0 &&
      `A user can do only what is allowed and not also denied. Programs in the Ray cluster${super_users.length ? ` and ${super_users.join(", ")}` : ""} have full access.`,
    columns: (view, done) => [
      { name: "user", label: "User", sorts: true, cell: (each) => [name(each.user), h("div", { class: "narrow" }, may(each), ` ${each.operation} `, resource(each), each.host && ` from ${each.host}`)] },
      { name: "permission", label: "Access", wide: true, sorts: true, cell: may },
      { name: "operation", label: "Operation", wide: true, sorts: true, cell: (each) => each.operation },
      { name: "resource", label: "Resource", wide: true, sorts: true, cell: resource },
      { label: "Client address", wide: true, cell: (each) => each.host ?? muted("any") },
      { label: "", right: true, cell: (each) => small("Remove", each.text, () => removePermission(view, done, each.text)) },
    ],
  },
  quotas: {
    name: "Quotas", what: "quota", sort: "user", add: ["New quota…", setQuota], empty: "No quotas are set.",
    says: ({ counts }) => counts.quotas > 0 && "The limits apply to each broker separately.",
    columns: (view, done) => [
      { name: "user", label: "User", sorts: true, cell: (each) => [whose(each.user), h("div", { class: "narrow" }, limits(each))] },
      { name: "client_id", label: "Client id", sorts: true, cell: (each) => whose(each.client_id) },
      ...LIMITS.map(({ name, label, unit }) => ({ label, right: true, wide: true, cell: (each) => (name in each.limits ? each.limits[name] + unit : "–") })),
      { label: "", right: true, cell: (each) => buttons(small("Change", each.text, () => setQuota(view, done, each)), small("Remove", each.text, () => removeQuota(view, done, each))) },
    ],
  },
};

const may = ({ permission }) => h("span", { class: permission === "allow" ? "good" : "bad" }, permission === "allow" ? "may" : "may not");

function resource({ resource: kind, name: named, is_prefix }) {
  if (named === null) return kind === "cluster" ? "the cluster" : `all ${kind}`;
  return [is_prefix ? `${kind}s starting with ` : `${kind} `, name(named)];
}

const whose = (text) => (text === null ? muted("any") : text === "" ? muted("each one separately") : name(text));

const limits = (quota) => LIMITS.filter(({ name }) => name in quota.limits).map(({ name, label, unit }) => h("div", {}, muted(`${label} `), quota.limits[name] + unit));

export function open(view) {
  const here = Object.hasOwn(KINDS, view.query.of) ? view.query.of : "users";
  const kind = KINDS[here];
  const user = here === "permissions" ? view.query.user : undefined;
  view.title(kind.name);
  const list = new List(view, kind.sort);
  const done = () => list.refresh();
  list.refresh = view.live(async () => {
    const found = await view.get(`access/${here}`, { ...list.query, user });
    const [text, add] = kind.add;
    view.show(
      h("header", {}, h("h1", {}, "Access"), list.search(`Search ${here}`), button(text, () => add(view, done), { class: "main" })),
      tabs("Access sections", Object.entries(KINDS).map(([of, each]) => ({ name: each.name, href: link("/access", { of }), number: found.counts[of], isHere: of === here }))),
      user && h("p", {}, "These permissions name the user ", name(user), ". ", h("a", { href: link("/access", { of: here }) }, "Show all")),
      list.table(found, {
        columns: kind.columns(view, done), key: (each) => JSON.stringify([each.text, each.user, each.client_id]), label: kind.name, what: kind.what,
        empty: list.query.search ? `No ${kind.what} matches the search.` : user ? "No permission names this user." : kind.empty,
      }),
      h("p", { class: "muted" }, kind.says(found)),
    );
  });
}

// The console's pages: each page's path, its module in pages/, and its place in the navigation. Path segments that
// begin with ":" are available in view.params. `icon` is an SVG path in a 24 × 24 box. A page without an icon has
// no navigation entry, and highlights the entry that `under` names instead. A page with `needsRay` exists only if
// the console may inspect deployments.

export const ROUTES = [
  { path: "/", module: "overview", name: "Overview", hotkey: "o", icon: "M3 12h4l3-8 4 16 3-8h4" },
  { path: "/brokers/:broker", module: "broker", name: "Broker", under: "/" },
  { path: "/topics", module: "topics", name: "Topics", hotkey: "t", icon: "M12 3 3 8l9 5 9-5-9-5ZM3 12.5l9 5 9-5M3 17l9 5 9-5" },
  { path: "/topics/:topic", module: "topic", name: "Topic", under: "/topics" },
  { path: "/records", module: "records", name: "Records", hotkey: "d", icon: "M4 5h16M4 10h16M4 15h10M4 20h7M19 14v6M16 17h6" },
  {
    path: "/groups", module: "groups", name: "Groups", hotkey: "r",
    icon: "M16 20v-1a4 4 0 0 0-4-4H7a4 4 0 0 0-4 4v1M9.5 11a3.2 3.2 0 1 0 0-6.4 3.2 3.2 0 0 0 0 6.4M21 20v-1a4 4 0 0 0-3-3.9M15.8 4.8a3.2 3.2 0 0 1 0 6",
  },
  { path: "/group", module: "group", name: "Group", under: "/groups" },
  {
    path: "/queues", module: "queues", name: "Queues", hotkey: "q",
    icon: "M4 6h10M4 12h10M4 18h6M17 10.5l2 2 3.5-4.5M17 17.5l2 2 3.5-4.5",
  },
  { path: "/queue", module: "queue", name: "Queue", under: "/queues" },
  { path: "/tasks", module: "tasks", name: "Tasks", under: "/queues" },
  { path: "/dead-letters", module: "letters", name: "Dead letters", under: "/queues" },
  {
    path: "/deployments", module: "deployments", name: "Deployments", hotkey: "p", needsRay: true,
    icon: "M12 3 4 7.5v9L12 21l8-4.5v-9L12 3ZM10 9l5 3-5 3V9Z",
  },
  { path: "/deployments/:name", module: "deployment", name: "Deployment", under: "/deployments", needsRay: true },
  {
    path: "/transactions", module: "transactions", name: "Transactions", hotkey: "x",
    icon: "M7 4 3 8l4 4M3 8h14M17 12l4 4-4 4M21 16H7",
  },
  { path: "/access", module: "access", name: "Access", hotkey: "u", icon: "M6 11h12a1 1 0 0 1 1 1v8a1 1 0 0 1-1 1H6a1 1 0 0 1-1-1v-8a1 1 0 0 1 1-1ZM8 11V7a4 4 0 0 1 8 0v4M12 15v2" },
  { path: "/archive", module: "archive", name: "Archive", hotkey: "a", icon: "M3 4h18v4H3ZM5 8v11a1 1 0 0 0 1 1h12a1 1 0 0 0 1-1V8M10 12h4" },
];

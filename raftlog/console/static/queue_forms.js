// The dialogs that retry and remove tasks.

import { act } from "./action.js";

/** Returns the dialogs of a queue's tasks. Each is a function that takes a task's id and returns a click handler. */
export function taskDialogs(view, topic, group, done) {
  const change = (action, verb, does) => (task) => () =>
    act(view, { action, title: `${verb} task ${task}?`, does, wish: () => ({ topic, group, task }), done });
  return {
    remove: change("remove-task", "Remove", "Remove the task"),
    revive: change("retry-task", "Revive", "Revive the task"),
    repeat: change("retry-task", "Repeat", "Run again"),
  };
}

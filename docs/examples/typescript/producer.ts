// Calls the Python task `greet` for each name on the command line, and prints the results.
import { randomUUID } from "node:crypto";
import { api, type Schemas, unwrap, WAIT_MS } from "./cluster.js";

async function enqueue(queue: string, call: Schemas["CallBody"]): Promise<string> {
  const id = randomUUID(); // With its own id, a retried request cannot create a second task.
  unwrap(
    await api.POST("/v1/queues/{queue}/tasks", {
      params: { path: { queue } },
      body: { tasks: [{ id, call }] },
    }),
  );
  return id;
}

async function result(id: string): Promise<unknown> {
  while (true) {
    const task = unwrap(
      await api.GET("/v1/tasks/{id}/result", {
        params: { path: { id }, query: { wait_ms: WAIT_MS } },
      }),
    );
    if (task.state === "done") return task.result_value;
    if (["dead", "cancelled", "expired"].includes(task.state)) {
      throw new Error(`task ${id} is ${task.state}: ${task.errors.at(-1) ?? "no error"}`);
    }
  }
}

for (const name of process.argv.slice(2)) {
  const id = await enqueue("python", { name: "greet", args: [name], kwargs: { excited: true } });
  console.log(JSON.stringify(await result(id)));
}

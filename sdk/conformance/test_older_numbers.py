"""A task that release 0.9 has begun with a rounded number finishes without a repeated step."""

import asyncio
import os
import subprocess
from functools import partial
from pathlib import Path

import pytest

import mq9
from mq9.common.files.exact_json import LongFloat
from sdk.conformance.document_programs import source
from tests.interop.programs import JVM
from tests.support.releases import BY_NAME, extract, skip_without
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(600)]

ID = 1323460789004140544
# Each worker prints the ids that it pays: that of the input, and then that of a step.
JS = """
import { connect } from "mq9";
const client = await connect();
await client.work("orders", async ({ id }, task) => {
  const pay = (id) => task.step("pay", () => console.log(`${id}`), { key: `${id}` });
  await pay(id);
  await pay(await task.step("find", () => 2n ** 60n));
  return task.approve("Done?");
}, { untilEmpty: true }).wait();
await client.drain();
"""
GO = """
package main
import ("context"; "fmt"; "mq9/sdk/go")
func pay(ctx context.Context, id any) {
    mq9.StepWith(ctx, "pay", func(context.Context, *mq9.RunningTask) (int, error) {
        return fmt.Println(id)
    }, mq9.StepOptions{Input: id})
}
func main() {
    client, err := mq9.Connect("", mq9.ConnectOptions{})
    if err != nil { panic(err) }
    defer client.Drain(context.Background())
    client.Work("orders", func(ctx context.Context, task *mq9.RunningTask) (any, error) {
        pay(ctx, task.Message.Value().(map[string]any)["id"])
        row, _ := mq9.Step(ctx, "find", func(context.Context, *mq9.RunningTask) (map[string]any, error) {
            return map[string]any{"id": int64(1 << 60)}, nil
        })
        pay(ctx, row["id"])
        return task.Approve(ctx, "Done?", mq9.ApproveOptions{})
    }, mq9.ConsumeOptions{UntilEmpty: true}).Wait()
}
"""
JAVA = """
import java.math.BigDecimal;
import mq9.*;
public class Main {
    public static void main(String[] args) throws Exception {
        try (Client client = Mq9.connect()) {
            client.work("orders", task -> {
                BigDecimal amount = task.waitFor("amount", BigDecimal.class);
                task.step("pay " + amount, Integer.class, () -> {
                    System.out.println(amount);
                    return 1;
                });
                return task.approve("Done?");
            }, new ConsumeOptions().untilEmpty(true)).join();
        }
    }
}
"""


async def output_of(server: ServerProcess, folder: Path, *command: str) -> list[str]:
    env = os.environ | {"MQ9_URL": server.url}
    output = await asyncio.to_thread(subprocess.check_output, command, cwd=folder, env=env)
    return output.decode().splitlines()


async def test_amount_without_its_zero_is_not_paid_again(
    server: ServerProcess, tmp_path: Path
) -> None:
    skip_without(BY_NAME["0.9"])
    extract(BY_NAME["0.9"], tmp_path, "sdk/java/src/main/java")
    (tmp_path / "Main.java").write_text(JAVA)
    build = source("java").parent
    jars, sources = f"{build}/lib/*", "sdk/java/src/main/java"
    compile_old = ["javac", "-cp", jars, "-sourcepath", sources, "-d", "old", "Main.java"]
    await output_of(server, tmp_path, *compile_old)
    old = ["java", *JVM, "-cp", f"{jars}:old", "Main"]
    new = ["java", *JVM, "-cp", f"{jars}:{build}/classes:old", "Main"]

    async with mq9.connect(server.url) as client:
        await client.mailbox_create("orders")
        tasks = []
        for worker, paid in ((old, "19.9"), (new, "19.90")):
            tasks.append(await client.submit("orders", ""))
            await tasks[-1].signal("amount", LongFloat("19.90"))
            assert await output_of(server, tmp_path, *worker) == [paid]
        for task in tasks:
            await task.answer(True)
        assert await output_of(server, tmp_path, *new) == []
        assert [(await task.status()).state for task in tasks] == ["completed"] * 2


@pytest.mark.parametrize("language", ["js", "go"])
async def test_rounded_ids_are_not_paid_again(
    language: str, server: ServerProcess, tmp_path: Path
) -> None:
    lines_of = partial(output_of, server)
    skip_without(BY_NAME["0.9"])
    extract(BY_NAME["0.9"], tmp_path, f"sdk/{language}")
    old, new = tmp_path / "sdk" / language, source(language)
    if language == "js":
        await lines_of(old, "sh", "-c", "npm ci --ignore-scripts --no-audit && npm run build")
        worker = ["node", "--input-type=module", "-e", JS]
    else:
        (tmp_path / "main.go").write_text(GO)
        worker = ["go", "run", str(tmp_path / "main.go")]
    worker = ["env", "MQ9_EXACT_NUMBERS=1", *worker]  # release 0.9 ignores it

    async with mq9.connect(server.url) as client:
        await client.mailbox_create("orders")
        begun = [await client.submit("orders", {"id": each}) for each in (ID, 7)]
        assert len(await lines_of(old, *worker)) == 4
        fresh = await client.submit("orders", {"id": ID})
        assert await lines_of(new, *worker) == [str(ID), str(2**60)]
        for task in (*begun, fresh):
            await task.answer(True)
        assert await lines_of(new, *worker) == []
        for task in (*begun, fresh):
            status = await task.status()
            assert (status.state, bool(status.warnings)) == ("completed", task is not fresh)

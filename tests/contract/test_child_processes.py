"""Each script starts child processes, and must print the same on Linux and as a simulated command."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tercet.sim.host_os.preemption import Preempt
from tercet.sim.testbed.world import SimulatedWorld

SUBPROCESS = """
import os, signal, subprocess, sys, tempfile
from subprocess import DEVNULL, PIPE, STDOUT, Popen, run

def python(code):
    return [sys.executable, "-c", "import os, signal, sys, time; " + code]

result = run(python("print(input().upper()); sys.exit('no')"), input=b"a\\n", capture_output=True)
print(result.returncode, result.stdout, result.stderr)
print(run(python("sys.stdout.write(sys.stdin.read())"), input=b"x" * 300_000, stdout=PIPE).stdout.count(b"x"))
failed = run(python("1 / 0"), stdout=PIPE, stderr=STDOUT, text=True)
print(failed.returncode, failed.stdout.splitlines()[-1], flush=True)
print(run(python("print('inherited', flush=True); os._exit(7)"), stdin=DEVNULL).returncode)
describe = python("os.write(1, (os.getcwd() + os.environ['A']).encode())")
print(subprocess.check_output(describe, cwd="/tmp", env={"A": "b"}))
print(int(subprocess.check_output(python("print(os.getppid())"))) == os.getpid())
print(subprocess.getoutput(f"A=1 {sys.executable} -c 'print(2)'"))
print(run("no-such", shell=True, stderr=PIPE).returncode)
for options in ({"args": ["no-such-program"]}, {"args": python(""), "cwd": "/no-such-directory"}):
    try:
        run(**options)
    except FileNotFoundError as error:
        print(error)
try:
    run(python("time.sleep(100)"), timeout=0.05)
except subprocess.TimeoutExpired:
    print("timed out")
with tempfile.TemporaryFile() as file:
    run(python("print('to a file')"), stdout=file)
    file.seek(0)
    print(file.read())

ended = []
signal.signal(signal.SIGCHLD, lambda *_: ended.append(1))
with Popen(python("print(flush=True); time.sleep(100)"), stdout=PIPE, start_new_session=True) as child:
    child.stdout.readline()
    print(child.poll(), os.getpgid(child.pid) == child.pid)
    os.killpg(child.pid, signal.SIGTERM)
    print(child.stdout.read(), child.wait(), ended)
try:
    os.wait()
except ChildProcessError:
    print("no children")
"""

DESCRIPTORS = """
import fcntl, os, socket, subprocess, sys, tempfile

def start(code, *descriptors):
    code = "import os, socket, sys; fd = int(sys.argv[1]); " + code
    arguments = [sys.executable, "-c", code, *map(str, descriptors)]
    return subprocess.Popen(arguments, pass_fds=descriptors, stdin=subprocess.PIPE)

listener = socket.create_server(("127.0.0.1", 0))
address = listener.getsockname()
client = socket.create_connection(address)
child = start("peer = socket.socket(fileno=fd).accept()[0]; peer.send(b'hello'); input()", listener.fileno())
listener.close()
print(client.recv(9))
child.kill()
print(client.recv(9), child.wait(), socket.socket().connect_ex(address))

reader, writer = os.pipe()
child = start("os.write(fd, b'late'); input()", writer)
os.close(writer)
try:
    os.write(writer, b"closed")
except OSError as error:
    print(error)
print(os.read(reader, 9))
child.kill()
print(os.read(reader, 9), child.wait())

with tempfile.NamedTemporaryFile() as file:
    held = os.open(file.name, os.O_RDWR)
    fcntl.flock(held, fcntl.LOCK_EX)
    child = start("input()", held)
    os.close(held)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        print("the child has the lock")
    child.kill()
    fcntl.flock(file, fcntl.LOCK_EX)
"""

ASYNCIO = """
import asyncio, sys

async def main():
    pipe = asyncio.subprocess.PIPE
    arguments = sys.executable, "-c", "print(input() * 2)"
    child = await asyncio.create_subprocess_exec(*arguments, stdin=pipe, stdout=pipe)
    print(await child.communicate(b"ab"), child.returncode)

asyncio.run(main())
"""

MULTIPROCESSING = """
import multiprocessing, sys, time

def work(counter, array, queue, event, connection):
    event.wait()
    for _ in range(3):
        with counter.get_lock():
            counter.value += 1
    array[1] = 5
    queue.put(connection.recv() * 2)
    sys.exit(3)

if __name__ == "__main__":
    counter, array = multiprocessing.Value("i"), multiprocessing.Array("i", 2)
    queue, event = multiprocessing.Queue(), multiprocessing.Event()
    near, far = multiprocessing.Pipe()
    child = multiprocessing.Process(target=work, args=(counter, array, queue, event, far))
    child.start()
    near.send("ab")
    print(event.wait(0.01), child.is_alive())
    event.set()
    print(queue.get(), child.join(), child.exitcode, counter.value, array[:])
    semaphore = multiprocessing.BoundedSemaphore(1)
    print(semaphore.acquire(), semaphore.acquire(timeout=0.01))
    multiprocessing.Process(target=time.sleep, args=(1000,), daemon=True).start()
"""

POOLS = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

def invert(number):
    return 1 / number

if __name__ == "__main__":
    with multiprocessing.Pool(2) as pool:
        print(pool.map(invert, [1, 2, 4]))
    with multiprocessing.Manager() as manager:
        print(manager.dict(a=1).copy())
    executor = ProcessPoolExecutor(2)  # Python stops it at exit
    print(list(executor.map(invert, [1, 2])), repr(executor.submit(invert, 0).exception()))
"""

EXEC = """
import os, subprocess, sys
from subprocess import PIPE

# One long wait would miss a signal that arrives just before its system call.
final = "import signal, sys, time; signal.signal(15, lambda *_: sys.exit(5)); print(flush=True)"
final += "; [time.sleep(0.05) for _ in range(2000)]"
entry = "import os, sys; os.execvp(sys.executable, ['python', '-c', sys.argv[1]])"
with subprocess.Popen([sys.executable, "-c", entry, final], stdin=PIPE, stdout=PIPE) as child:
    child.stdout.readline()
    child.terminate()
    print(child.wait(), flush=True)
os.execv(sys.executable, ["python", "-c", "print('replaced')"])
print("not reached")
"""

SCRIPTS = {
    "exec": EXEC,
    "subprocess": SUBPROCESS,
    "descriptors": DESCRIPTORS,
    "asyncio": ASYNCIO,
    "multiprocessing": MULTIPROCESSING,
    "pools": POOLS,
}


@pytest.mark.costly
@pytest.mark.skipif(sys.platform != "linux", reason="the simulator follows Linux")
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_prints_the_same_as_on_linux_and_repeats_its_run(name: str, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPTS[name])
    expected = subprocess.check_output([sys.executable, "script.py"], cwd=tmp_path, text=True, timeout=120)

    async def test(world: SimulatedWorld) -> str:
        return await world.host("app", directory=tmp_path).run("python script.py")

    worlds = [SimulatedWorld(1, preempt=Preempt.CALLS | Preempt.DELAYS) for _ in range(2)]
    assert [world.run(test) for world in worlds] == [expected, expected]
    assert worlds[0].digest == worlds[1].digest

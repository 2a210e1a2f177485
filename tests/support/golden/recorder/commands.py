"""Record etcdctl cases: the command line, its output and its exit status."""

from __future__ import annotations

import base64
import os
import re
import shlex
import signal
import subprocess
import threading
import time

import forked
from quiet import wait_until_quiet
from servers import simple_http
from wire import pb_text

__all__ = ["Commands", "brief"]

#: A line of the client's log, in JSON or in the console format. Logs are not compared.
LOG_LINE = re.compile(r'\{"level"|\S+\t(info|warn|error)\t')


def brief(s):
    """Abbreviate a very long text, as used by the limit tests. The case definition has the full text."""
    return s if len(s) <= 20000 else f"<{len(s)} characters: {s[:20]!r}...{s[-20:]!r}>"


def names(pokes):
    """Return the concurrent actions in their recorded form."""
    return [k if isinstance(k, (str, list, tuple)) else "call" for k in pokes]


class Commands:
    """Runner mixin that runs etcdctl."""

    def base_env(self, api, env, eps):
        e = {"PATH": os.environ.get("PATH", ""), "HOME": self.tmp, **self.g.env}
        if api == 2:
            e["ETCDCTL_API"] = "2"
        if eps is not False:
            given = self.sub(eps or self.eps[0])
            if api != 3:
                given = ",".join("http://" + x.replace("http://", "") for x in given.split(","))
            e["ETCDCTL_ENDPOINTS"] = given
        e.update({k: self.sub(v) for k, v in (env or {}).items()})
        return e

    def launch(self, program, args, interrupted, **options):
        """Start etcdctl or etcdutl. A command that will get a signal always starts as a new program."""
        if self.cfg.fork and not interrupted and threading.active_count() == 1:
            return forked.popen(program, args, **options)
        return subprocess.Popen(shlex.split(getattr(self.cfg, program)) + args, **options)

    def ctl(self, id, args, stdin=None, env=None, timeout=60, norm=(), api=3, eps=None, record=True,
            pokes=None, warm=1.0, settle=0.8, sig=signal.SIGINT, note=None, volatile=(), chunks=None, cap=0,
            program="etcdctl"):
        """Run and record a command. With ``pokes`` or ``chunks``, interrupt it after they are done."""
        args = shlex.split(args) if isinstance(args, str) else args
        process = self.launch(
            program, self.sub(args), interrupted=pokes is not None or chunks is not None,
            stdin=subprocess.PIPE if stdin is not None or chunks else subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=self.base_env(api, env, eps), cwd=self.tmp,
            start_new_session=True)
        self.programs = [one for one in self.programs if one.poll() is None] + [process]
        text = self.sub(stdin) if stdin is not None else None
        if pokes is not None or chunks is not None:
            out, err, killed = self._watched(process, text, chunks, pokes, warm, settle, sig, timeout)
        else:
            out, err, killed = waited_for(process, text, timeout)
        rec = {"id": id, "cmd": [program] + [self.n.literal(a, set()) for a in args]}
        if stdin is not None:
            rec["stdin"] = brief(stdin)
        if chunks:
            rec["stdin"] = "".join(([stdin] if stdin else []) + chunks)
        if env:
            rec["env"] = env
        if eps is not None:
            rec["endpoints"] = eps
        if pokes is not None:
            rec["meanwhile"] = names(pokes)
        if killed:
            rec["ended_by"] = killed
        rec["exit"] = process.returncode
        errors = self._outputs(rec, args, out, err, norm)
        for f in ("stdout", "stderr"):
            if cap and len(rec[f]) > cap:
                rec[f] = rec[f][:cap] + "<CUT>"
        if volatile:
            rec["ignore"] = list(volatile)
        if note:
            rec["note"] = note
        if record:
            self.emit(rec, f"etcdctl{api}")
        else:
            self.setup.append(["etcdctl%d" % api] + args)
        rec["so"], rec["se"] = out.decode("utf-8", "replace"), errors
        return rec

    def utl(self, id, args, **kw):
        """Run and record a command of etcdutl."""
        return self.ctl(id, args, program="etcdutl", **kw)

    def do(self, args, **kw):
        """Run a setup command without recording it as a case."""
        return self.ctl("-", args, record=False, **kw)

    def do2(self, args, **kw):
        return self.do(args, api=2, **kw)

    def poke(self, k):
        """Perform one action while a command runs: a call, a pause, an HTTP request or another command."""
        if callable(k):
            return k()
        if isinstance(k, (int, float)):
            return time.sleep(k)
        if isinstance(k, tuple) and k[0] == "http":
            return simple_http(self.eps[0], k[1], self.sub(k[2]), self.sub(k[3]) if len(k) > 3 else None)
        api, k = (2, k[1]) if isinstance(k, tuple) and k[0] == "v2" else (3, k)
        k = shlex.split(k) if isinstance(k, str) else k
        subprocess.run(shlex.split(self.cfg.etcdctl) + self.sub(k), env=self.base_env(api, None, None),
                       stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=60)

    def settled(self, process, seconds):
        """Wait ``seconds``, and then until the servers and ``process`` (unless None) are idle."""
        wait_until_quiet(process.pid if process else None, self.server_pids(), seconds)

    def aside(self, args):
        """Start a background command and wait until it is idle."""
        process = subprocess.Popen(
            [*shlex.split(self.cfg.etcdctl), *shlex.split(args)], env=self.base_env(3, None, None), cwd=self.tmp,
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True)
        self.programs.append(process)
        self.settled(process, 1.0)
        return process

    def _watched(self, process, text, chunks, pokes, warm, settle, sig, timeout):
        """Feed input to a long-running command, perform the concurrent actions, and interrupt it."""
        out, err, killed = bytearray(), bytearray(), None

        def read(file, into):
            for piece in iter(lambda: os.read(file.fileno(), 65536), b""):
                into.extend(piece)

        readers = [threading.Thread(target=read, args=a, daemon=True)
                   for a in ((process.stdout, out), (process.stderr, err))]
        [t.start() for t in readers]
        if text is not None:
            write(process, text)
        self.settled(process, warm)
        for c in chunks or []:
            write(process, self.sub(c))
            self.settled(process, 0.5)
        for k in pokes or []:
            self.poke(k)
            self.settled(process, 0.15)
        self.settled(process, settle)
        if process.poll() is None:
            killed = signal.Signals(sig).name
            process.send_signal(sig)
        try:
            process.wait(timeout)
        except subprocess.TimeoutExpired:
            killed = "SIGKILL"
            process.kill()
            process.wait()
        [t.join(30) for t in readers]
        return bytes(out), bytes(err), killed

    def _outputs(self, rec, args, out, err, norm):
        """Store the normalized stdout and stderr in the record, and return the raw stderr."""
        if out and any(a in ("protobuf", "--write-out=protobuf") for a in args):
            rec["stdout_b64"] = base64.b64encode(out).decode()
            self.norm(rec, "stdout", pb_text(out), tuple(norm) + ("pb",))
            rec["stdout"] = re.sub(r"(<MEMBER_ID[^>]*>(?: 3:\d+)? 4:)\d+", r"\1<RAFT_TERM>", rec["stdout"])
            rec["decoded"] = "protobuf wire, field:value"
        else:
            self.norm(rec, "stdout", out.decode("utf-8", "backslashreplace"), norm)
        errors = err.decode("utf-8", "backslashreplace")
        rest = "".join(l + "\n" for l in errors.splitlines() if not LOG_LINE.match(l))
        if "\ngoroutine " in rest:                        # a Go panic: keep its message, drop the stack
            rest = rest[:rest.index("\ngoroutine ")] + "<STACK>\n"
        self.norm(rec, "stderr", rest, norm)
        return errors


def write(process, text):
    process.stdin.write(text.encode())
    process.stdin.flush()


def waited_for(process, text, timeout):
    """Return stdout, stderr and the name of the signal sent after a timeout, or None."""
    try:
        return (*process.communicate(text.encode() if text is not None else None, timeout), None)
    except subprocess.TimeoutExpired:
        process.send_signal(signal.SIGINT)
    try:
        return (*process.communicate(timeout=30), "SIGINT")
    except subprocess.TimeoutExpired:
        process.kill()
        return (*process.communicate(), "SIGKILL")

"""Contract of file objects, maps, pipes and polling, real and simulated. The results are those of Linux."""

from __future__ import annotations

import _io
import errno
import fcntl
import io
import mmap
import os
import re
import select
import shutil
import socket
import stat
import struct
import sys
import termios
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.contract.errors import fails
from tests.support.contract.machines import on_both_systems

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="compares the simulation with Linux")


class Trickle(io.FileIO):
    """A subclass from before the run, whose writes are short."""

    def write(self, data: bytes) -> int:  # type: ignore[override]
        return super().write(data[:3])


@on_both_systems
def test_fileio_and_its_subclasses_use_the_file_system() -> None:
    with io.BufferedWriter(Trickle("f", "w")) as writer:
        writer.write(b"0123456789")
    with _io.FileIO("f", "r+") as raw:
        assert (raw.mode, raw.read(2), raw.tell(), raw.readall()) == ("rb+", b"01", 2, b"23456789")
        assert repr(raw) == "<_io.FileIO name='f' mode='rb+' closefd=True>"
    with io.open_code(os.path.abspath("f")) as code, open(__file__, "rb", 0) as real:
        assert isinstance(code.raw, io.FileIO) and isinstance(real, io.FileIO)  # type: ignore[attr-defined]
    with os.fdopen(os.open("f", os.O_RDONLY), "rb", 0) as raw, pytest.raises(io.UnsupportedOperation):
        raw.write(b"x")


@on_both_systems
def test_open_chooses_the_buffer_size_of_cpython() -> None:
    with open("f", "wb") as file:
        size = os.stat("f").st_blksize if sys.version_info < (3, 14) else io.DEFAULT_BUFFER_SIZE
        file.write(bytes(size - 1))
        assert os.path.getsize("f") == 0
        file.write(b"xx")
        assert os.path.getsize("f") > 0


@on_both_systems
def test_read_only_map_is_a_buffer_that_sees_later_writes() -> None:
    Path("f").write_bytes(b"abcd")
    with open("f", "r+b", 0) as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        with memoryview(mapped) as view:
            file.write(b"xy")
            assert view.readonly and view == b"xycd" and re.search(b"yc", mapped)
        with pytest.raises(TypeError):
            mapped[0] = 0
    with open("f", "rb") as reader, fails(errno.EACCES):
        mmap.mmap(reader.fileno(), 0)


@on_both_systems
def test_stores_reach_the_file_only_through_a_shared_map() -> None:
    Path("f").write_bytes(bytes(8192))
    with open("f", "r+b", 0) as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as private:
        with mmap.mmap(file.fileno(), 0, offset=4096) as shared:
            private[:4] = b"mine"
            struct.pack_into("2s", shared, 1, b"ab")
            assert os.pread(file.fileno(), 4, 4096) == private[4096:4100] == b"\0ab\0"
            shared.resize(5000)
            struct.pack_into("3s", shared, 4997, b"end")
            assert shared.size() == 9096
        assert Path("f").read_bytes() == bytes(4097) + b"ab" + bytes(4994) + b"end"


@on_both_systems
def test_dup2_redirects_a_file_object() -> None:
    with open("a", "wb", 0) as first, open("b", "wb", 0) as second:
        os.dup2(second.fileno(), first.fileno())
        first.write(b"1")
        second.write(b"2")
        assert os.get_inheritable(first.fileno()) and fcntl.fcntl(second, fcntl.F_GETFD) == fcntl.FD_CLOEXEC
        fcntl.fcntl(first, fcntl.F_SETFL, os.O_APPEND)
        assert fcntl.fcntl(second, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND) == os.O_WRONLY | os.O_APPEND
        second.seek(0)
        second.write(b"3")
        assert not os.isatty(first.fileno())
    assert (Path("a").read_bytes(), Path("b").read_bytes()) == (b"", b"123")


@on_both_systems
def test_vectored_reads_and_copies_move_the_right_offsets() -> None:
    shutil.copyfile(__file__, "copy")
    assert Path("copy").read_bytes() == Path(__file__).read_bytes()
    Path("a").write_bytes(b"abcdefgh")
    with open("a", "rb", 0) as source, open("b", "wb", 0) as target:
        parts = [bytearray(1), bytearray(2)]
        assert os.readv(source.fileno(), parts) == 3 and parts == [b"a", b"bc"]
        assert os.preadv(source.fileno(), parts, 6) == 2 and parts == [b"g", b"hc"]
        assert os.sendfile(target.fileno(), source.fileno(), 0, 2) == 2
        assert os.sendfile(target.fileno(), source.fileno(), None, 2) == 2
        assert source.tell() == 5
    assert Path("b").read_bytes() == b"abde"


@on_both_systems
def test_pipe_has_a_direction_a_capacity_and_atomic_small_writes() -> None:
    reader, writer = os.pipe2(os.O_NONBLOCK)
    assert stat.S_ISFIFO(os.fstat(reader).st_mode)
    with fails(errno.EBADF):
        os.write(reader, b"x")
    capacity = fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 5000)
    assert (capacity, os.write(writer, bytes(capacity - 10))) == (8192, 8182)
    with fails(errno.EAGAIN):
        os.write(writer, bytes(11))
    assert struct.unpack("i", fcntl.ioctl(reader, termios.FIONREAD, bytes(4))) == (8182,)
    os.close(writer)
    assert len(os.read(reader, 10_000)) == 8182
    poll = select.poll()
    poll.register(reader)
    assert poll.poll(0) == [(reader, select.POLLHUP)]
    os.close(reader)


@on_both_systems
def test_buffered_write_to_a_full_pipe_raises_eagain() -> None:
    reader, writer = os.pipe2(os.O_NONBLOCK)
    with open(reader, "rb", 0) as source, open(writer, "wb") as target:
        with fails(errno.EAGAIN):
            target.write(bytes(1 << 20))
        while source.read():
            with suppress(BlockingIOError):
                target.flush()


@on_both_systems
def test_blocking_write_to_a_pipe_waits_until_all_is_written() -> None:
    reader, writer = os.pipe()
    with open(reader, "rb") as source, open(writer, "wb", 0) as target:
        thread = threading.Thread(target=source.read, args=[200_000])
        thread.start()
        assert target.write(bytes(200_000)) == 200_000
        thread.join()


@on_both_systems
def test_epoll_checks_registrations_and_disables_a_one_shot_entry() -> None:
    one, other = socket.socketpair()
    with one, other, select.epoll() as epoll, open("f", "w") as file:
        with fails(errno.EPERM):
            epoll.register(file)
        with fails(errno.ENOENT):
            epoll.modify(one, select.EPOLLIN)
        timer = threading.Timer(0.001, epoll.register, [one, select.EPOLLOUT | select.EPOLLONESHOT])
        timer.start()
        assert (epoll.poll(), epoll.poll(0)) == ([(one.fileno(), select.EPOLLOUT)], [])
        timer.join()
        with fails(errno.EEXIST):
            epoll.register(one)


@on_both_systems
def test_socket_options_have_the_values_of_linux() -> None:
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 10_000)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 7)
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == 20_000
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 1
    with socket.socket(type=socket.SOCK_DGRAM) as sock, fails(errno.ENOPROTOOPT):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


@on_both_systems
def test_unix_socket_reports_a_path_as_text_and_an_abstract_name_as_bytes() -> None:
    abstract = b"\0\xff" + os.urandom(8).hex().encode()
    for given, reported in [(b"path", "path"), (os.fsdecode(abstract), abstract)]:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.bind(given)
            assert sock.getsockname() == reported

/* Cooperative scheduling on virtual time for the processes of a real server. LD_PRELOAD loads this file.
 *
 * Invariant: at most one of the server's processes and the simulator has the turn. A process gives it up
 * when it would wait, and blocks all signals until it gets it back. It becomes runnable when its deadline
 * passes, when another process signals it, or when the simulator has used its connection. If none is
 * runnable, the turn returns to the simulator (lockstep.py), which alone advances the clocks.
 *
 * Clocks, process IDs and entropy come from the simulator, so the same requests get the same responses.
 * The server's connections are Unix sockets. Their TCP options go to the simulated connections instead.
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/select.h>
#include <sys/shm.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define NEVER INT64_MAX
#define SECOND 1000000000LL
#define MILLISECOND 1000000LL
#define PROCESSES_MAX 512
#define DESCRIPTORS_MAX 16384 /* Redis accepts 10,000 clients */
#define OPTION_CHANGES_MAX 8192 /* five for each connection that one turn can accept or serve */
#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

enum state { FREE, WAITING, RUNNABLE, EXITED };

/* lockstep.py declares the same three structures, and describes their fields. */
struct process {
    union { sem_t semaphore; char padding[64]; } turn;
    int64_t deadline, state, pid, real_pid;
};

struct option_change {
    int64_t connection, level, option, value;
};

struct shared {
    union { sem_t semaphore; char padding[64]; } idle;
    int64_t wall_ns, monotonic_ns, entropy, simulator_pid, next_pid, is_stopping;
    int64_t used_slots, running_slot, earliest_slot;
    int64_t address, port, accepted_count, option_change_count;
    struct process processes[PROCESSES_MAX];
    struct option_change option_changes[OPTION_CHANGES_MAX];
};

static struct shared *shared;
static struct process *self;
static __thread int is_main_thread; /* only this thread of a process takes turns */
static int64_t alarm_deadline = NEVER;
static int has_woken_thread;
static int segment_of_server = -1; /* the System V shared memory that it has created */
static int (*real_cond_signal)(pthread_cond_t *);

/* -- Entropy ---------------------------------------------------------------------------------- */

/* SplitMix64: Steele, Lea, Flood, "Fast splittable pseudorandom number generators", OOPSLA 2014. */
static uint64_t next_random(void) {
    uint64_t value = (uint64_t)shared->entropy + 0x9E3779B97F4A7C15ULL;
    shared->entropy = (int64_t)value;
    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9ULL;
    value = (value ^ value >> 27) * 0x94D049BB133111EBULL;
    return value ^ value >> 31;
}

static ssize_t read_random(void *cookie, char *buffer, size_t size) {
    for (size_t index = 0; index < size; index++) buffer[index] = (char)next_random();
    return size;
}

int RAND_bytes(unsigned char *buffer, int size) {
    read_random(NULL, (char *)buffer, size);
    return 1;
}

FILE *fopen(const char *path, const char *mode) {
    if (shared && !strcmp(path, "/dev/urandom"))
        return fopencookie(NULL, mode, (cookie_io_functions_t){.read = read_random});
    return REAL(fopen)(path, mode);
}

FILE *fopen64(const char *path, const char *mode) { return fopen(path, mode); }

/* -- Turns ------------------------------------------------------------------------------------ */

static int is_alive(const struct process *process) {
    return process->state == WAITING || process->state == RUNNABLE;
}

/* Give the turn to a runnable process, which the seed chooses, or else to the simulator. */
static void pass_turn(void) {
    int64_t first = next_random() % shared->used_slots;
    shared->earliest_slot = 0;
    for (int64_t step = 0; step < shared->used_slots; step++) {
        int64_t slot = (first + step) % shared->used_slots;
        struct process *process = &shared->processes[slot];
        if (!is_alive(process)) continue;
        if (process->state == RUNNABLE || process->deadline <= shared->monotonic_ns) {
            shared->running_slot = slot;
            sem_post(&process->turn.semaphore);
            return;
        }
        if (process->deadline < shared->processes[shared->earliest_slot].deadline)
            shared->earliest_slot = slot;
    }
    sem_post(&shared->idle.semaphore);
}

/* The first process reaps the others, because PID 1 of a container may not. */
static void stop_all(void) {
    for (int64_t slot = 1; slot < shared->used_slots; slot++)
        if (shared->processes[slot].state != FREE) syscall(SYS_kill, shared->processes[slot].real_pid, SIGKILL);
    while (syscall(SYS_wait4, -1, NULL, 0, NULL) > 0) continue;
    syscall(SYS_exit_group, 0);
}

static void wait_for_turn(void) {
    const struct timespec never = {.tv_sec = 1LL << 33};
    while (sem_timedwait(&self->turn.semaphore, &never)) continue;
    if (shared->is_stopping) stop_all();
    self->state = WAITING;
    /* A child passes the turn just before it exits. Its sockets must be closed, and SIGCHLD pending. */
    for (int64_t slot = 1; self == shared->processes && slot < shared->used_slots; slot++) {
        siginfo_t status;
        if (shared->processes[slot].state == EXITED)
            waitid(P_PID, shared->processes[slot].real_pid, &status, WEXITED | WNOWAIT);
    }
}

static int count_busy_threads(void) {
    int count = 0;
    DIR *threads = opendir("/proc/self/task");
    for (struct dirent *entry; threads && (entry = readdir(threads));) {
        char text[512] = "";
        if (entry->d_name[0] == '.') continue;
        snprintf(text, sizeof text, "%s/stat", entry->d_name);
        int file = openat(dirfd(threads), text, O_RDONLY);
        if (file < 0) continue;
        char *name_end = read(file, text, sizeof text - 1) > 0 ? strrchr(text, ')') : NULL;
        count += name_end && name_end[2] != 'S';
        close(file);
    }
    if (threads) closedir(threads);
    return count;
}

/* Redis 8 responds to FLUSHALL only after a background thread has freed the keys. */
static void wait_for_threads(void) {
    const struct timespec pause = {.tv_nsec = 50000};
    has_woken_thread = 0;
    while (count_busy_threads() > 1) syscall(SYS_nanosleep, &pause, NULL);
}

int pthread_cond_signal(pthread_cond_t *condition) {
    /* On x86-64, dlsym can return the version for an older layout of the structure. */
    if (!real_cond_signal) real_cond_signal = dlvsym(RTLD_NEXT, "pthread_cond_signal", "GLIBC_2.3.2");
    if (!real_cond_signal) real_cond_signal = REAL(pthread_cond_signal);
    has_woken_thread |= is_main_thread;
    return real_cond_signal(condition);
}

/* Give up the turn until the deadline at most. Return whether a signal has interrupted the wait. */
static int wait_until(int64_t deadline) {
    sigset_t all, previous, pending;
    if (has_woken_thread) {
        wait_for_threads();
        return 0; /* the caller checks whether a thread has made it ready */
    }
    sigfillset(&all);
    sigprocmask(SIG_SETMASK, &all, &previous);
    self->deadline = deadline < alarm_deadline ? deadline : alarm_deadline;
    pass_turn();
    wait_for_turn();
    if (alarm_deadline <= shared->monotonic_ns) {
        alarm_deadline = NEVER;
        syscall(SYS_tgkill, self->real_pid, self->real_pid, SIGALRM);
    }
    int is_interrupted = 0;
    sigpending(&pending);
    for (int number = 1; number < 32; number++)
        is_interrupted |= sigismember(&pending, number) && !sigismember(&previous, number);
    sigprocmask(SIG_SETMASK, &previous, NULL);
    if (is_interrupted) errno = EINTR;
    return is_interrupted;
}

/* -- Calls that wait -------------------------------------------------------------------------- */

static int64_t to_nanoseconds(const struct timeval *time) { return time->tv_sec * SECOND + time->tv_usec * 1000; }

int epoll_wait(int epoll, struct epoll_event *events, int size, int milliseconds) {
    if (!is_main_thread) return epoll_pwait(epoll, events, size, milliseconds, NULL);
    int64_t deadline = milliseconds < 0 ? NEVER : shared->monotonic_ns + milliseconds * MILLISECOND;
    for (;;) {
        int count = epoll_pwait(epoll, events, size, 0, NULL);
        if (count || deadline <= shared->monotonic_ns) return count;
        if (wait_until(deadline)) return -1;
    }
}

int select(int size, fd_set *readers, fd_set *writers, fd_set *others, struct timeval *timeout) {
    if (!is_main_thread) return REAL(select)(size, readers, writers, others, timeout);
    const struct timespec zero = {0};
    int64_t deadline = timeout ? shared->monotonic_ns + to_nanoseconds(timeout) : NEVER;
    fd_set *sets[] = {readers, writers, others};
    fd_set wanted[3];
    for (int index = 0; index < 3; index++)
        if (sets[index]) wanted[index] = *sets[index];
    for (;;) {
        int count = pselect(size, readers, writers, others, &zero, NULL);
        if (count || deadline <= shared->monotonic_ns) return count;
        for (int index = 0; index < 3; index++)
            if (sets[index]) *sets[index] = wanted[index];
        if (wait_until(deadline)) return -1;
    }
}

int nanosleep(const struct timespec *duration, struct timespec *left) {
    if (!is_main_thread) return syscall(SYS_nanosleep, duration, left);
    int64_t deadline = shared->monotonic_ns + duration->tv_sec * SECOND + duration->tv_nsec;
    while (shared->monotonic_ns < deadline) {
        if (!wait_until(deadline) || deadline <= shared->monotonic_ns) continue;
        if (left) left->tv_sec = (deadline - shared->monotonic_ns) / SECOND;
        if (left) left->tv_nsec = (deadline - shared->monotonic_ns) % SECOND;
        return -1;
    }
    return 0;
}

/* PostgreSQL gets here only if a process has given up the turn while it holds a lightweight lock. */
int sem_wait(sem_t *semaphore) {
    if (!is_main_thread) return REAL(sem_wait)(semaphore);
    while (sem_trywait(semaphore))
        if (wait_until(shared->monotonic_ns + MILLISECOND)) return -1;
    return 0;
}

/* -- Connections ------------------------------------------------------------------------------ */

/* By descriptor. The inode shows whether the descriptor has been reused for something else. */
static struct { ino_t inode; int64_t number; } connections[DESCRIPTORS_MAX];

static ino_t inode_of(int descriptor) {
    struct stat status;
    return fstat(descriptor, &status) ? 0 : status.st_ino;
}

/* Return the number of a client's connection, counted from 1, or 0 for any other descriptor. */
static int64_t connection_number(int descriptor) {
    if (descriptor < 0 || descriptor >= DESCRIPTORS_MAX || !connections[descriptor].number) return 0;
    return connections[descriptor].inode == inode_of(descriptor) ? connections[descriptor].number : 0;
}

int accept4(int listener, __SOCKADDR_ARG address, socklen_t *size, int flags) {
    int descriptor = REAL(accept4)(listener, address, size, flags);
    if (descriptor < 0 || !shared) return descriptor;
    shared->accepted_count++;
    if (descriptor < DESCRIPTORS_MAX) {
        connections[descriptor].inode = inode_of(descriptor);
        connections[descriptor].number = shared->accepted_count;
    }
    return descriptor;
}

int accept(int listener, __SOCKADDR_ARG address, socklen_t *size) { return accept4(listener, address, size, 0); }

/* PostgreSQL sets TCP options only if the local address is not that of a Unix socket. */
int getsockname(int descriptor, __SOCKADDR_ARG address, socklen_t *size) {
    if (!connection_number(descriptor)) return REAL(getsockname)(descriptor, address, size);
    struct sockaddr_in local = {AF_INET, htons(shared->port), {htonl(shared->address)}};
    memcpy(address.__sockaddr__, &local, *size < sizeof local ? *size : sizeof local);
    *size = sizeof local;
    return 0;
}

/* The options that set TCP's timers, with the defaults and the limits of Linux. */
static const struct timer_option {
    int level, option, initial, minimum, maximum;
} timer_options[] = {
    {SOL_SOCKET, SO_KEEPALIVE, 0, INT32_MIN, INT32_MAX},
    {IPPROTO_TCP, TCP_KEEPIDLE, 7200, 1, 32767},
    {IPPROTO_TCP, TCP_KEEPINTVL, 75, 1, 32767},
    {IPPROTO_TCP, TCP_KEEPCNT, 9, 1, 127},
    {IPPROTO_TCP, TCP_USER_TIMEOUT, 0, 0, INT32_MAX},
};

static const struct timer_option *find_timer_option(int level, int option) {
    for (size_t index = 0; index < sizeof timer_options / sizeof *timer_options; index++)
        if (timer_options[index].level == level && timer_options[index].option == option)
            return &timer_options[index];
    return NULL;
}

/* Report a change to the simulator. It replaces an unread one of the same option, as from a loop of SETs. */
static void report_option(struct option_change change) {
    int64_t index = 0;
    for (; index < shared->option_change_count; index++) {
        const struct option_change *unread = &shared->option_changes[index];
        if (unread->connection == change.connection && unread->level == change.level &&
            unread->option == change.option)
            break;
    }
    if (index == OPTION_CHANGES_MAX) abort();
    shared->option_changes[index] = change;
    if (index == shared->option_change_count) shared->option_change_count++;
}

int setsockopt(int descriptor, int level, int option, const void *value, socklen_t size) {
    const struct timer_option *timer = find_timer_option(level, option);
    int64_t connection = connection_number(descriptor);
    if (!connection || !(timer || level == IPPROTO_TCP))
        return REAL(setsockopt)(descriptor, level, option, value, size);
    if (!timer) return 0; /* such as TCP_NODELAY, which a Unix socket would reject */
    int number = *(const int *)value;
    if (number < timer->minimum || number > timer->maximum) {
        errno = EINVAL;
        return -1;
    }
    report_option((struct option_change){connection, level, option, number});
    return 0;
}

/* PostgreSQL reads an option only to learn its default, before it first sets it. */
int getsockopt(int descriptor, int level, int option, void *value, socklen_t *size) {
    const struct timer_option *timer = find_timer_option(level, option);
    if (!timer || !connection_number(descriptor)) return REAL(getsockopt)(descriptor, level, option, value, size);
    *(int *)value = timer->initial;
    *size = sizeof(int);
    return 0;
}

/* -- Clocks ----------------------------------------------------------------------------------- */

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!is_main_thread) return syscall(SYS_clock_gettime, clock, time);
    int is_wall_clock = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    int64_t now = is_wall_clock ? shared->wall_ns : shared->monotonic_ns;
    time->tv_sec = now / SECOND;
    time->tv_nsec = now % SECOND;
    return 0;
}

int gettimeofday(struct timeval *time, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    time->tv_sec = now.tv_sec;
    time->tv_usec = now.tv_nsec / 1000;
    if (zone) memset(zone, 0, sizeof(struct timezone));
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}

/* Both servers use only ITIMER_REAL, without an interval, and ignore the previous value. */
int setitimer(__itimer_which_t which, const struct itimerval *timer, struct itimerval *previous) {
    if (!is_main_thread) return syscall(SYS_setitimer, which, timer, previous);
    int64_t delay = to_nanoseconds(&timer->it_value);
    alarm_deadline = delay ? shared->monotonic_ns + delay : NEVER;
    return 0;
}

/* -- Processes -------------------------------------------------------------------------------- */

static void die_with(pid_t parent) {
    syscall(SYS_prctl, PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0);
    if (syscall(SYS_getppid) != parent) syscall(SYS_exit_group, 1);
}

/* PostgreSQL would replace SIGKILL with a signal that a process without the turn blocks. */
int prctl(int option, ...) {
    unsigned long values[4];
    va_list arguments;
    va_start(arguments, option);
    for (int index = 0; index < 4; index++) values[index] = va_arg(arguments, unsigned long);
    va_end(arguments);
    if (option == PR_SET_PDEATHSIG) return 0;
    return syscall(SYS_prctl, option, values[0], values[1], values[2], values[3]);
}

/* Linux removes the segment when its last process ends, so a killed server leaves none behind. */
void *shmat(int segment, const void *address, int flags) {
    void *memory = REAL(shmat)(segment, address, flags);
    if (memory != (void *)-1 && segment == segment_of_server) shmctl(segment, IPC_RMID, NULL);
    return memory;
}

int shmget(key_t key, size_t size, int flags) {
    int segment = REAL(shmget)(key, size, flags);
    if (flags & IPC_EXCL) segment_of_server = segment;
    return segment;
}

pid_t getpid(void) { return self ? self->pid : syscall(SYS_getpid); }

pid_t fork(void) {
    if (!is_main_thread) return REAL(fork)();
    int64_t slot = 1;
    while (slot < shared->used_slots && shared->processes[slot].state != FREE) slot++;
    if (slot == PROCESSES_MAX) {
        errno = EAGAIN;
        return -1;
    }
    struct process *child = &shared->processes[slot];
    sigset_t all, previous;
    sigfillset(&all);
    sigprocmask(SIG_SETMASK, &all, &previous);
    sem_init(&child->turn.semaphore, 1, 0);
    pid_t result = REAL(fork)();
    if (result == 0) {
        die_with(self->real_pid);
        self = child;
        alarm_deadline = NEVER;
        wait_for_turn();
    } else if (result > 0) {
        child->real_pid = result;
        child->state = RUNNABLE;
        result = child->pid = shared->next_pid++;
        if (slot == shared->used_slots) shared->used_slots++;
    }
    sigprocmask(SIG_SETMASK, &previous, NULL);
    return result;
}

static struct process *find_process(pid_t pid) {
    for (int64_t slot = 0; slot < shared->used_slots; slot++)
        if (shared->processes[slot].state != FREE && shared->processes[slot].pid == pid)
            return &shared->processes[slot];
    return NULL;
}

/* A server reaches only its own processes. Each of them is alone in its process group. */
int kill(pid_t pid, int number) {
    if (!self) return syscall(SYS_kill, pid, number);
    struct process *target = find_process(abs(pid));
    if (!target) {
        errno = ESRCH;
        return -1;
    }
    if (target->state == EXITED) return 0;
    if (number && target != self) target->state = RUNNABLE;
    return syscall(SYS_kill, target->real_pid, number);
}

pid_t waitpid(pid_t pid, int *status, int options) {
    if (!is_main_thread) return syscall(SYS_wait4, pid, status, options, NULL);
    for (;;) {
        int has_children = 0;
        for (int64_t slot = 1; self == shared->processes && slot < shared->used_slots; slot++) {
            struct process *child = &shared->processes[slot];
            if (child->state == FREE || (pid > 0 && child->pid != pid)) continue;
            has_children = 1;
            if (child->state != EXITED) continue;
            syscall(SYS_wait4, child->real_pid, status, 0, NULL);
            child->state = FREE;
            return child->pid;
        }
        if (!has_children) {
            errno = ECHILD;
            return -1;
        }
        if (options & WNOHANG) return 0;
        wait_until(NEVER);
    }
}

__attribute__((destructor)) static void leave(void) {
    sigset_t all;
    if (!is_main_thread) return;
    is_main_thread = 0;
    sigfillset(&all);
    sigprocmask(SIG_SETMASK, &all, NULL);
    self->state = EXITED;
    if (self == shared->processes) {
        sem_post(&shared->idle.semaphore);
    } else {
        shared->processes[0].state = RUNNABLE;
        pass_turn();
    }
}

void _exit(int status) {
    leave();
    for (;;) syscall(SYS_exit_group, status);
}

/* The server's first process starts with the turn. */
__attribute__((constructor)) static void join(void) {
    const char *descriptor = getenv("TERCET_LOCKSTEP");
    if (!descriptor) return;
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, atoi(descriptor), 0);
    if (shared == MAP_FAILED) abort();
    unsetenv("TERCET_LOCKSTEP");
    unsetenv("LD_PRELOAD");
    die_with(shared->simulator_pid);
    self = shared->processes;
    self->real_pid = syscall(SYS_getpid);
    self->pid = shared->next_pid++;
    self->state = WAITING;
    shared->used_slots = 1;
    is_main_thread = 1;
}

// Runs the server of Kubernetes' storage tests as a process. build.sh adds this file to their package.

package testserver

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"go.etcd.io/etcd/server/v3/embed"
)

// external has the members of embed.Etcd that RunEtcd uses.
type external struct {
	Server    *external
	clientURL string
	command   *exec.Cmd
	ready     chan struct{}
	stopping  chan struct{}
	exited    chan error
}

// startExternal starts the program $SERVER_PROGRAM with the settings that the storage tests change.
func startExternal(cfg *embed.Config) (*external, error) {
	clientURL, peerURL := cfg.ListenClientUrls[0].String(), cfg.ListenPeerUrls[0].String()
	command := exec.Command(os.Getenv("SERVER_PROGRAM"),
		"--name="+cfg.Name, "--data-dir="+cfg.Dir, "--initial-cluster="+cfg.InitialCluster,
		"--listen-client-urls="+clientURL, "--advertise-client-urls="+clientURL,
		"--listen-peer-urls="+peerURL, "--initial-advertise-peer-urls="+peerURL,
		"--cert-file="+cfg.ClientTLSInfo.CertFile, "--key-file="+cfg.ClientTLSInfo.KeyFile,
		"--trusted-ca-file="+cfg.ClientTLSInfo.TrustedCAFile,
		fmt.Sprint("--unsafe-no-fsync=", cfg.UnsafeNoFsync),
		fmt.Sprint("--quota-backend-bytes=", cfg.QuotaBackendBytes),
		fmt.Sprint("--watch-progress-notify-interval=", cfg.WatchProgressNotifyInterval),
	)
	log, err := command.StderrPipe()
	if err != nil {
		return nil, err
	}
	if err := command.Start(); err != nil {
		return nil, err
	}
	e := &external{nil, clientURL, command, make(chan struct{}), make(chan struct{}), make(chan error, 1)}
	e.Server = e
	go e.monitor(bufio.NewReader(log))
	return e, nil
}

// monitor copies the server's log until the process exits, and reports readiness and an unrequested exit.
func (e *external) monitor(log *bufio.Reader) {
	defer close(e.exited)
	ready := false
	for line, err := log.ReadString('\n'); err == nil; line, err = log.ReadString('\n') {
		fmt.Fprint(os.Stderr, line)
		if !ready && strings.Contains(line, "ready to serve client requests") {
			ready = true
			close(e.ready)
		}
	}
	status := e.command.Wait()
	select {
	case <-e.stopping:
	default:
		e.exited <- fmt.Errorf("the server exited during the test: %v", status)
	}
}

func (e *external) Close() {
	close(e.stopping)
	e.Stop()
	<-e.exited
}

func (e *external) Stop()                        { e.command.Process.Kill() }
func (e *external) Err() <-chan error            { return e.exited }
func (e *external) ReadyNotify() <-chan struct{} { return e.ready }
func (e *external) Cluster() *external           { return e }
func (e *external) ClientURLs() []string         { return []string{e.clientURL} }

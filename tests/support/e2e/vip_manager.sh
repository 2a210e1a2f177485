# Check that a virtual IP follows the leader key. Arguments: PYTHON VIP_MANAGER DIRECTORY.
# Run it in a private network namespace: it creates an interface and binds the default ports.
set -eu
ip link set lo up
ip link add vip0 type veth peer name vip1
ip link set vip0 up
ip link set vip1 up
ip address add 10.9.9.1/24 dev vip0
"$1" -m tercet --data-dir "$3/data" --enable-v2 >"$3/member.log" 2>&1 &
member=$!
"$2" --ip 10.9.9.9 --netmask 24 --interface vip0 --trigger-key /service/pg/leader --trigger-value n1 \
  --dcs-type etcd --dcs-endpoints http://127.0.0.1:2379 --interval 100 >"$3/manager.log" 2>&1 &
manager=$!

set_leader() { curl -sf "http://127.0.0.1:2379/v2/keys/service/pg/leader?prevValue=$2" -XPUT -d "value=$1" >/dev/null; }
here() { ip -brief address show vip0 | grep -q 10.9.9.9/24; }
gone() { ! here; }
log=$3/manager.log
trap 'kill $member $manager' EXIT
until_true() {
  for _ in $(seq 900); do "$@" && return; sleep 0.1; done
  echo "not within 90 s: $*"; cat "$log"; exit 1
}
first() { curl -sf http://127.0.0.1:2379/v2/keys/service/pg/leader -XPUT -d value=n1 >/dev/null; }
until_true first
until_true here
set_leader n2 n1
until_true gone
set_leader n1 n2
until_true here
echo "ok all"

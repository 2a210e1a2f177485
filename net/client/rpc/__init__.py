"""The low-level Trio client for the KV, Watch and Lease services, on real and simulated hosts.

Each of these modules makes one kind of decision:

- ``client``: when to repeat a call and to log in. It also has etcd's methods.
- ``endpoints``: which endpoint is next, and why each has failed. It does no I/O.
- ``connector``: which connection is current. It dials, adopts and rotates, and knows no request or token.
- ``cluster_connector``: whether a server belongs to the client's cluster, and when to follow a restore.
- ``window``: how many calls the current connection carries, and whether its member is slow.
- ``retry``: whether an error calls for a retry, another endpoint or a new token. It does no I/O.
- ``hedge``: which overdue requests may also be sent to another member.
- ``member_check``: when to leave a member although no call has timed out.
- ``batcher``: which concurrent state machine calls share a request.
- ``commands``: which session a command belongs to, so that the cluster applies it once.
"""

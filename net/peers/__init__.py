"""Communication between members: connections, framing and snapshot transfer."""

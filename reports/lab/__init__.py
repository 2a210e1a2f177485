"""The Raft lab: test a student's Raft implementation and explain its failures."""

"""Let pytest show the values in a failed assertion of the comparison with the model."""

import pytest

pytest.register_assert_rewrite("tests.support.net.statemachine.job_comparison")

from tests.injected.systems import become_like_macos

become_like_macos()

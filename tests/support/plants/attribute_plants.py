"""A planted bug for the story of extended attributes."""

import pytest

from corral.gfs.cache.inode import Inode


def keep_attributes_without_the_glock(patch: pytest.MonkeyPatch) -> None:
    forget = Inode.forget_content

    def keeping(self: Inode) -> None:
        kept = self.xattrs
        forget(self)
        self.xattrs = kept

    patch.setattr(Inode, "forget_content", keeping)

"""Record the gaps and the timeline of an archive, and the damage to a backup."""

from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('brokers', '0112_backup_queue_pause'),
    ]

    operations = [
        migrations.RemoveConstraint(
            model_name='deletedqueue',
            name='one_deletion_a_group',
        ),
        migrations.AddField(
            model_name='archive',
            name='gaps',
            field=models.JSONField(default=list, help_text='Uncovered time ranges. See backups.archive.coverage.Gap.'),
        ),
        migrations.AddField(
            model_name='archive',
            name='timeline',
            field=models.PositiveIntegerField(default=1, help_text='Number of the current timeline.'),
        ),
        migrations.AddField(
            model_name='backup',
            name='damage',
            field=models.TextField(blank=True, help_text='The file that the last check of the store missed.'),
        ),
        migrations.AddConstraint(
            model_name='deletedqueue',
            constraint=models.UniqueConstraint(fields=('archive', 'group', 'last_archived'), name='one_row_a_deletion'),
        ),
    ]
